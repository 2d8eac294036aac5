//! The machines on which members run, each with a supervisor that restarts its member.

use super::{World, clock::JumpingClock, lock, millis_below};
use crate::{Network, Options, RaftStore, member::REMOVED};
use luthier_env::{Disk, Env, MemoryDisk, Rng};
use luthier_store::{Error, ErrorKind};
use std::{
    sync::{Arc, MutexGuard},
    time::Duration,
};

#[derive(Debug)]
pub(super) struct Host {
    /// Counts stops: what was planned for one life does not touch the next.
    life: u64,
    chance: Rng,
    pub(super) process: Env,
    pub(super) clock: Arc<JumpingClock>,
    pub(super) disk: MemoryDisk,
    pub(super) store: Option<Arc<RaftStore>>,
    /// With an empty disk it joins the others, and begins no cluster.
    joins: bool,
    /// Its next stop takes what was not synced.
    pub(super) loses_power: bool,
    /// Its removal was asked for.
    pub(super) leaving: bool,
}

/// So small that a history has many segments and checkpoints, and that a member which was away for a while needs a snapshot.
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
            life: 0,
            chance: env.rng(&address(i)),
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

impl World {
    pub(super) fn host(&self, i: usize) -> MutexGuard<'_, Host> {
        lock(&self.hosts[i])
    }

    pub(super) fn store(&self, i: usize) -> Option<Arc<RaftStore>> {
        self.host(i).store.clone()
    }

    pub(super) fn any_host(&self, chance: &mut Rng) -> usize {
        chance.below(self.hosts.len() as u64) as usize
    }

    /// A member that has opened its store, as soon as there is one. It may be frozen or cut off.
    pub(super) async fn any_store(&self, chance: &mut Rng) -> (usize, Arc<RaftStore>) {
        let first = self.any_host(chance);
        loop {
            let mut order = (first..self.hosts.len()).chain(0..first);
            if let Some(found) = order.find_map(|i| Some((i, self.store(i)?))) {
                return found;
            }
            self.opened.notified().await;
        }
    }

    /// Kills the member where it stands.
    fn stop(&self, i: usize) {
        let host = &mut *self.host(i);
        host.process.kill();
        host.store = None;
        host.life += 1;
        if std::mem::take(&mut host.loses_power) {
            host.disk = host.disk.after_crash(&mut host.chance);
            if let Some(planted) = self.setup.planted {
                planted.after_crash(&host.disk);
            }
        }
        host.disk.fail(None);
    }

    pub(super) fn cut_power(self: &Arc<Self>, i: usize, length: Duration) {
        self.host(i).loses_power = true;
        self.stop(i);
        self.start_after(i, length);
    }

    /// Starts the member with what its disk has. One that still runs is killed first.
    pub(super) fn start(self: &Arc<Self>, i: usize) {
        self.stop(i);
        let process = {
            let mut host = self.host(i);
            let name = format!("{}{}", address(i), host.life);
            host.process = self.env.node(&name, Some(host.clock.clone()));
            host.process.clone()
        };
        self.endanger_recovery(i, &mut process.rng("recovery"));
        process
            .spawn("supervisor", self.clone().supervise(i))
            .detach();
    }

    /// Unless something else has stopped or started it by then.
    pub(super) fn start_after(self: &Arc<Self>, i: usize, pause: Duration) {
        let life = self.host(i).life;
        self.later(pause, move |world| {
            if world.host(i).life == life {
                world.start(i);
            }
        });
    }

    async fn supervise(self: Arc<Self>, i: usize) {
        let why = match self.open(i).await.map(Arc::new) {
            Ok(store) => {
                self.note(format!("{} serves as {:x}", address(i), store.member()));
                self.host(i).store = Some(store.clone());
                self.opened.notify_waiters();
                store.stopped().await
            }
            Err(why) => why,
        };
        self.host(i).store = None;
        let what = format!("{} stops: {why}", address(i));
        let expelled = *why.kind() == REMOVED && !self.host(i).leaving;
        if expelled || *why.kind() == ErrorKind::Corrupt {
            return self.failed(what);
        }
        self.note(what);
        let pause = millis_below(&mut self.host(i).chance, 1000);
        self.start_after(i, pause);
    }

    fn open(&self, i: usize) -> impl Future<Output = Result<RaftStore, Error>> {
        let host = self.host(i);
        let others = (0..self.hosts.len()).filter(|other| host.joins && *other != i);
        let network =
            Network::new(self.network.at(&address(i)), address(i)).with_join(others.map(address));
        let disk: Arc<dyn Disk> = match self.setup.planted {
            Some(planted) => planted.disk(&host.disk),
            None => Arc::new(host.disk.clone()),
        };
        let process = host.process.clone();
        async move { RaftStore::open_member(&process, disk, options(), network).await }
    }

    /// Waits until each member knows that all vote.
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
