//! Three members on a network that can be cut. Their time is virtual in a paused runtime, and real in one that serves sockets.

use super::Outcome;
use crate::served::{Served, serve_with};
use luthier_env::{Env, MemoryDisk, Rng};
use luthier_store::{Membership, Revision, StoreExt};
use luthier_store_etcd::ServerOptions;
use luthier_store_raft::{Network, Options, RaftStore, testing::SimulatedNetwork};
use std::{sync::Arc, time::Duration};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// A few writes fill a segment, and a few segments make a checkpoint.
pub(crate) fn tiny() -> Options {
    Options::default().with_log(4 << 10, 12 << 10)
}

pub(crate) struct Cluster {
    pub(crate) env: Env,
    network: SimulatedNetwork,
    /// The first one leads at the start.
    pub(crate) members: Vec<Member>,
}

pub(crate) struct Member {
    pub(crate) process: Env,
    pub(crate) disk: MemoryDisk,
    pub(crate) store: Arc<RaftStore>,
}

impl Cluster {
    pub(crate) async fn new() -> Outcome<Self> {
        let env = Env::simulated(1);
        let mut cluster = Self {
            network: SimulatedNetwork::new(&env),
            env,
            members: vec![],
        };
        for i in 0..NAMES.len() {
            let member = cluster.open(i, MemoryDisk::new()).await?;
            while member.store.members().await?.iter().any(|m| !m.votes) {
                cluster.env.sleep(Duration::from_millis(10)).await;
            }
            cluster.members.push(member);
        }
        Ok(cluster)
    }

    async fn open(&self, i: usize, disk: MemoryDisk) -> Outcome<Member> {
        let process = self.env.node(NAMES[i], None);
        let network =
            Network::new(self.network.at(NAMES[i]), NAMES[i]).with_join(NAMES[..i].to_vec());
        let store = RaftStore::open_member(&process, Arc::new(disk.clone()), tiny(), network);
        let store = Arc::new(self.env.timeout(Duration::from_secs(60), store).await??);
        Ok(Member {
            process,
            disk,
            store,
        })
    }

    pub(crate) fn store(&self, i: usize) -> &RaftStore {
        &self.members[i].store
    }

    pub(crate) async fn serve(&self, i: usize) -> Served<Arc<RaftStore>> {
        serve_with(
            &self.env,
            self.members[i].store.clone(),
            ServerOptions::default(),
            None,
        )
        .await
    }

    pub(crate) async fn power_cycle(&mut self, i: usize, seed: u64) -> Outcome {
        self.members[i].process.kill();
        let disk = self.members[i].disk.after_crash(&mut Rng::new(seed));
        self.members[i] = self.open(i, disk).await?;
        Ok(())
    }

    pub(crate) fn isolate(&self, i: usize) {
        links(i).for_each(|(from, to)| self.network.cut(from, to));
    }

    pub(crate) fn reconnect(&self, i: usize) {
        links(i).for_each(|(from, to)| self.network.mend(from, to));
    }

    /// Writes more than the leader keeps of its log: whoever misses it needs a snapshot.
    pub(crate) async fn outrun(&self) -> Outcome<Revision> {
        for _ in 0..4 {
            self.store(0).put("filler", vec![0; 3000]).await?;
        }
        Ok(self.store(0).put("k", "outrun").await?)
    }

    /// How far a member has come, whether or not it has a majority.
    pub(crate) async fn revision(&self, i: usize) -> Outcome<Revision> {
        Ok(self.store(i).cluster_status().await?.store.revision)
    }
}

fn links(i: usize) -> impl Iterator<Item = (&'static str, &'static str)> {
    NAMES
        .into_iter()
        .flat_map(move |other| [(NAMES[i], other), (other, NAMES[i])])
}
