//! The simulated hosts, each with a supervisor that restarts its member.

use super::{Sim, clock::JumpingClock, millis_below};
use crate::{Network, Options, RaftStore, member::REMOVED};
use luthier_env::{Disk, Env, MemoryDisk, Rng, lock};
use luthier_store::{Error, ErrorKind};
use std::{
    sync::{Arc, MutexGuard},
    time::Duration,
};

#[derive(Debug)]
pub(super) struct Host {
    /// The number of stops, so that an action scheduled for one incarnation does not affect the
    /// next.
    incarnation: u64,
    rng: Rng,
    pub(super) process: Env,
    pub(super) clock: Arc<JumpingClock>,
    pub(super) disk: MemoryDisk,
    pub(super) store: Option<Arc<RaftStore>>,
    /// Whether the member joins the others on an empty disk, instead of starting a cluster.
    joins: bool,
    /// Whether the next stop discards unsynced data.
    pub(super) loses_power: bool,
    /// Whether the member's removal was requested.
    pub(super) leaving: bool,
}

/// Returns options with a tiny WAL, so that a run has many segments and checkpoints, and a member
/// that was down needs a snapshot.
pub(in crate::testing) fn options() -> Options {
    Options::default()
        .with_log(8 << 10, 32 << 10)
        .with_cluster(7)
}

pub(super) fn address(i: usize) -> String {
    char::from(b'a' + i as u8).to_string()
}

impl Host {
    pub(super) fn new(env: &Env, i: usize) -> Self {
        Self {
            incarnation: 0,
            rng: env.rng(&address(i)),
            process: env.node("none", None),
            clock: Arc::new(JumpingClock::new(env)),
            disk: MemoryDisk::new(),
            store: None,
            joins: i > 0,
            loses_power: false,
            leaving: false,
        }
    }

    pub(super) fn wipe(&mut self) {
        self.disk = MemoryDisk::new();
        (self.joins, self.leaving) = (true, false);
    }
}

impl Sim {
    pub(super) fn host(&self, i: usize) -> MutexGuard<'_, Host> {
        lock(&self.hosts[i])
    }

    pub(super) fn store(&self, i: usize) -> Option<Arc<RaftStore>> {
        self.host(i).store.clone()
    }

    pub(super) fn any_host(&self, rng: &mut Rng) -> usize {
        rng.below(self.hosts.len() as u64) as usize
    }

    /// Waits for any member that has opened its store. It may be paused or partitioned.
    pub(super) async fn any_store(&self, rng: &mut Rng) -> (usize, Arc<RaftStore>) {
        let first = self.any_host(rng);
        loop {
            let mut order = (first..self.hosts.len()).chain(0..first);
            if let Some(found) = order.find_map(|i| Some((i, self.store(i)?))) {
                return found;
            }
            self.opened.notified().await;
        }
    }

    /// Kills the member immediately.
    fn stop(&self, i: usize) {
        let host = &mut *self.host(i);
        host.process.kill();
        host.store = None;
        host.incarnation += 1;
        if std::mem::take(&mut host.loses_power) {
            host.disk = host.disk.after_crash(&mut host.rng);
            if let Some(injected_bug) = self.setup.injected_bug {
                injected_bug.after_crash(&host.disk);
            }
        }
        host.disk.fail(None);
    }

    pub(super) fn cut_power(self: &Arc<Self>, i: usize, length: Duration) {
        self.host(i).loses_power = true;
        self.stop(i);
        self.start_after(i, length);
    }

    /// Starts the member from its disk, after killing it if it is still running.
    pub(super) fn start(self: &Arc<Self>, i: usize) {
        self.stop(i);
        let process = {
            let mut host = self.host(i);
            let name = format!("{}{}", address(i), host.incarnation);
            host.process = self.env.node(&name, Some(host.clock.clone()));
            host.process.clone()
        };
        self.crash_during_recovery(i, &mut process.rng("recovery"));
        process
            .spawn("supervisor", self.clone().supervise(i))
            .detach();
    }

    /// Starts the member after `pause`, unless it has been stopped or started by then.
    pub(super) fn start_after(self: &Arc<Self>, i: usize, pause: Duration) {
        let incarnation = self.host(i).incarnation;
        self.later(pause, move |sim| {
            if sim.host(i).incarnation == incarnation {
                sim.start(i);
            }
        });
    }

    async fn supervise(self: Arc<Self>, i: usize) {
        let cause = match self.open(i).await.map(Arc::new) {
            Ok(store) => {
                self.note(format!("{} serves as {:x}", address(i), store.member()));
                self.host(i).store = Some(store.clone());
                self.opened.notify_waiters();
                store.stopped().await
            }
            Err(cause) => cause,
        };
        self.host(i).store = None;
        let what = format!("{} stops: {cause}", address(i));
        let expelled = *cause.kind() == REMOVED && !self.host(i).leaving;
        if expelled || *cause.kind() == ErrorKind::Corrupt {
            return self.failed(what);
        }
        self.note(what);
        let pause = millis_below(&mut self.host(i).rng, 1000);
        self.start_after(i, pause);
    }

    fn open(&self, i: usize) -> impl Future<Output = Result<RaftStore, Error>> {
        let host = self.host(i);
        let others = (0..self.hosts.len()).filter(|other| host.joins && *other != i);
        let network =
            Network::new(self.network.at(&address(i)), address(i)).with_join(others.map(address));
        let disk: Arc<dyn Disk> = match self.setup.injected_bug {
            Some(injected_bug) => injected_bug.disk(&host.disk),
            None => Arc::new(host.disk.clone()),
        };
        let process = host.process.clone();
        async move { RaftStore::open_member(&process, disk, options(), network).await }
    }

    /// Waits until every member sees all members as voters.
    pub(super) async fn all_vote(&self) {
        for i in 0..self.hosts.len() {
            while self.voters(i).await != Some(self.hosts.len()) {
                self.env.sleep(Duration::from_millis(100)).await;
            }
        }
    }

    async fn voters(&self, i: usize) -> Option<usize> {
        let members = self.store(i)?.members().await.ok()?;
        Some(members.iter().filter(|m| m.votes).count())
    }
}
