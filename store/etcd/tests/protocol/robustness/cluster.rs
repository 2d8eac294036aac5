//! A three-member cluster on a simulated network. Time is virtual: paused, or paced in tests that
//! use sockets.

use super::Fallible;
use crate::test_server::{TestServer, serve_with};
use luthier_env::{Env, MemoryDisk, Rng};
use luthier_store::{Membership, Revision, StoreExt};
use luthier_store_etcd::ServerOptions;
use luthier_store_raft::{Network, Options, RaftStore, testing::SimulatedNetwork};
use std::{sync::Arc, time::Duration};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Returns options under which a few writes fill a WAL segment, and a few segments trigger a
/// checkpoint.
pub(crate) fn tiny() -> Options {
    Options::default().with_log(4 << 10, 12 << 10)
}

pub(crate) struct Cluster {
    pub(crate) env: Env,
    network: SimulatedNetwork,
    /// The first member is the initial leader.
    pub(crate) members: Vec<Member>,
}

pub(crate) struct Member {
    pub(crate) process: Env,
    pub(crate) disk: MemoryDisk,
    pub(crate) store: Arc<RaftStore>,
}

impl Cluster {
    pub(crate) async fn new() -> Fallible<Self> {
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

    async fn open(&self, i: usize, disk: MemoryDisk) -> Fallible<Member> {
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

    pub(crate) async fn serve(&self, i: usize) -> TestServer<Arc<RaftStore>> {
        serve_with(
            &self.env,
            self.members[i].store.clone(),
            ServerOptions::default(),
            None,
        )
        .await
    }

    pub(crate) async fn power_cycle(&mut self, i: usize, seed: u64) -> Fallible {
        self.members[i].process.kill();
        let disk = self.members[i].disk.after_crash(&mut Rng::new(seed));
        self.members[i] = self.open(i, disk).await?;
        Ok(())
    }

    pub(crate) fn isolate(&self, i: usize) {
        links(i).for_each(|(from, to)| self.network.cut(from, to));
    }

    pub(crate) fn reconnect(&self, i: usize) {
        links(i).for_each(|(from, to)| self.network.heal(from, to));
    }

    /// Writes more than the leader's log retains, so that a partitioned member needs a snapshot.
    pub(crate) async fn write_past_log(&self) -> Fallible<Revision> {
        for _ in 0..4 {
            self.store(0).put("filler", vec![0; 3000]).await?;
        }
        Ok(self.store(0).put("k", "outrun").await?)
    }

    /// Returns the local revision of member `i`, which needs no quorum.
    pub(crate) async fn revision(&self, i: usize) -> Fallible<Revision> {
        Ok(self.store(i).cluster_status().await?.store.revision)
    }
}

fn links(i: usize) -> impl Iterator<Item = (&'static str, &'static str)> {
    NAMES
        .into_iter()
        .flat_map(move |other| [(NAMES[i], other), (other, NAMES[i])])
}
