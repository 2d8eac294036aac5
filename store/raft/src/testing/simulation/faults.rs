//! Fault injection for members, disks and the network.

use super::{Sim, hosts::address, millis_below};
use crate::testing::network::NetworkFaults;
use luthier_env::Rng;
use luthier_store::{ErrorKind, MemberRefusal, Membership};
use std::{io, sync::Arc, time::Duration};

/// A fault that a [`Simulation`](super::Simulation) injects.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Fault {
    /// A member loses power temporarily. Its disk keeps all synced data, and arbitrary sectors of
    /// the rest.
    PowerCut,
    /// A member loses power just before one of its next disk operations, such as between a write
    /// and its sync.
    TornWrite,
    /// A disk starts failing at one of its next operations, and the member is killed. Unsynced data
    /// remains until a power loss.
    DiskError,
    /// A member's files cannot grow.
    FullDisk,
    /// A minority is partitioned from the rest.
    Partition,
    /// A minority is partitioned from the rest in one direction only.
    OneWayPartition,
    /// One member cannot reach one other member.
    BrokenLink,
    /// Messages are dropped, duplicated, delayed and thereby reordered.
    BadNetwork,
    /// A member is paused, as by SIGSTOP.
    Freeze,
    /// A member's wall clock and monotonic clock jump.
    ClockJump,
    /// A member is closed, which transfers its leadership, and reopened.
    Restart,
    /// A member is removed and wiped, and rejoins as a learner.
    Replacement,
    /// All members lose power. In the following election, messages are delayed, and each member
    /// that votes loses power again.
    Blackout,
}

impl Fault {
    /// All variants.
    pub const ALL: [Self; 13] = [
        Self::PowerCut,
        Self::TornWrite,
        Self::DiskError,
        Self::FullDisk,
        Self::Partition,
        Self::OneWayPartition,
        Self::BrokenLink,
        Self::BadNetwork,
        Self::Freeze,
        Self::ClockJump,
        Self::Restart,
        Self::Replacement,
        Self::Blackout,
    ];
}

impl Sim {
    /// Injects a random fault that is currently possible.
    pub(super) fn inject(self: &Arc<Self>, rng: &mut Rng) {
        // A few faults outlast the members' request timeout of ten seconds.
        let longest = if rng.below(50) == 0 { 14_000 } else { 2500 };
        let length = millis_below(rng, longest);
        loop {
            let fault = Fault::ALL[rng.below(Fault::ALL.len() as u64) as usize];
            if self
                .try_inject(fault, self.any_host(rng), length, rng)
                .is_some()
            {
                return;
            }
        }
    }

    /// Occasionally crashes a starting member again while it recovers or catches up.
    pub(super) fn crash_during_recovery(self: &Arc<Self>, i: usize, rng: &mut Rng) {
        let faults = [Fault::TornWrite, Fault::DiskError];
        let injecting_faults = self.state().injecting_faults;
        if injecting_faults && let Some(fault) = faults.get(rng.below(16) as usize) {
            self.try_inject(*fault, i, Duration::from_secs(1), rng);
        }
    }

    /// Injects `fault` at host `i`, or returns `None` if that is not possible now.
    fn try_inject(
        self: &Arc<Self>,
        fault: Fault,
        i: usize,
        length: Duration,
        rng: &mut Rng,
    ) -> Option<()> {
        match fault {
            Fault::PowerCut => self.cut_power(i, length),
            Fault::TornWrite | Fault::DiskError => {
                self.host(i).loses_power = fault == Fault::TornWrite;
                self.host(i)
                    .disk
                    .fail_after(rng.below(24), io::ErrorKind::Other);
                self.start_after(i, length);
            }
            Fault::FullDisk => {
                let disk = self.host(i).disk.clone();
                disk.full(true);
                self.later(length, move |_| disk.full(false));
            }
            Fault::Partition | Fault::OneWayPartition | Fault::BrokenLink => {
                self.cut(self.links(fault, i, rng), length);
            }
            Fault::BadNetwork => {
                let [lost, duplicated, delayed] = [200, 200, 500].map(|max| rng.below(max));
                self.degrade_network(
                    NetworkFaults {
                        lost,
                        duplicated,
                        delayed,
                    },
                    length,
                );
            }
            Fault::Freeze => {
                self.store(i)?;
                let process = self.host(i).process.clone();
                process.freeze();
                self.later(length, move |_| process.thaw());
            }
            Fault::ClockJump => self.store(i).map(|_| self.host(i).clock.jump(rng))?,
            Fault::Restart => {
                let store = self.store(i)?;
                self.spawn("close", async move { store.close().await });
            }
            Fault::Replacement => self.replace(i, rng.fork("replacement"))?,
            Fault::Blackout => self.blackout(length + Duration::from_millis(500)),
        }
        self.note(format!("{fault:?} at {}, for {length:?}", address(i)));
        self.state().history.faults.push(fault);
        Some(())
    }

    /// Returns the directed links that a network fault at host `i` cuts.
    fn links(&self, fault: Fault, i: usize, rng: &mut Rng) -> Vec<(usize, usize)> {
        let hosts: Vec<_> = (i..self.hosts.len()).chain(0..i).collect();
        let (minority, rest) = hosts.split_at(1 + rng.below(hosts.len() as u64 / 2) as usize);
        let out = minority.iter().flat_map(|a| rest.iter().map(|b| (*a, *b)));
        let back = out.clone().map(|(a, b)| (b, a));
        match fault {
            Fault::BrokenLink => vec![(i, rest[rng.below(rest.len() as u64) as usize])],
            Fault::OneWayPartition if rng.below(2) == 0 => out.collect(),
            Fault::OneWayPartition => back.collect(),
            _ => out.chain(back).collect(),
        }
    }

    fn cut(self: &Arc<Self>, links: Vec<(usize, usize)>, length: Duration) {
        for (from, to) in links {
            let (from, to) = (address(from), address(to));
            self.note(format!("{from} does not reach {to}"));
            self.network.cut(&from, &to);
            self.later(length, move |sim| sim.network.heal(&from, &to));
        }
    }

    fn degrade_network(self: &Arc<Self>, faults: NetworkFaults, length: Duration) {
        self.network.set(faults);
        self.later(length, |sim| sim.network.set(NetworkFaults::default()));
    }

    fn blackout(self: &Arc<Self>, length: Duration) {
        self.degrade_network(
            NetworkFaults {
                lost: 0,
                duplicated: 500,
                delayed: 700,
            },
            length,
        );
        (0..self.hosts.len()).for_each(|i| self.cut_power(i, Duration::ZERO));
        let sim = self.clone();
        self.spawn("crashes of voters", async move {
            let _ = sim.env.timeout(length, sim.crash_voters()).await;
        });
    }

    async fn crash_voters(self: &Arc<Self>) {
        while let Ok(voter) = self.network.next_vote().await {
            self.note(format!("{voter} voted, and loses its power for a moment"));
            for i in (0..self.hosts.len()).filter(|i| address(*i) == voter) {
                self.cut_power(i, Duration::ZERO);
            }
        }
    }

    fn replace(self: &Arc<Self>, i: usize, mut rng: Rng) -> Option<()> {
        let member = self.store(i)?.member();
        if std::mem::replace(&mut self.host(i).leaving, true) {
            return None;
        }
        let sim = self.clone();
        self.spawn("replacement", async move {
            // An earlier attempt with an unknown outcome may have removed the member.
            let gone = ErrorKind::Member(MemberRefusal::NotFound);
            while let Err(e) = sim.any_store(&mut rng).await.1.remove_member(member).await
                && *e.kind() != gone
            {
                sim.env.sleep(Duration::from_millis(500)).await;
            }
            sim.note(format!("{} was removed, and is wiped", address(i)));
            sim.host(i).wipe();
            sim.start(i);
        });
        Some(())
    }
}
