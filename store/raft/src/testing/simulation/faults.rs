//! What is done to members, their disks and their network.

use super::{World, hosts::address, millis_below};
use crate::testing::network::Weather;
use luthier_env::Rng;
use luthier_store::{ErrorKind, MemberRefusal, Membership};
use std::{io, sync::Arc, time::Duration};

/// What a [`Simulation`](super::Simulation) does to a cluster.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Fault {
    /// A member loses its power for a while. Its disk keeps what was synced, and any sectors of the rest.
    PowerCut,
    /// The same before one of the next steps on its disk, such as between a write and its sync.
    TornWrite,
    /// A disk fails from one of its next steps on, and the member is killed. What was not synced stays, until a power cut.
    DiskError,
    /// No file of a member can grow.
    FullDisk,
    /// A minority and the rest do not hear each other.
    Partition,
    /// The same in one direction only.
    OneWayPartition,
    /// One member does not reach one other.
    BrokenLink,
    /// Letters are lost, repeated, delayed, and so reordered.
    BadNetwork,
    /// A member stands still, as under SIGSTOP.
    Freeze,
    /// The wall clock and the monotonic clock of a member jump.
    ClockJump,
    /// A member is closed, which hands over its leadership, and opened again.
    Restart,
    /// A member is removed, wiped, and joins again as a learner.
    Replacement,
    /// All lose their power. In the election that follows letters are late, and whoever votes loses its power again.
    Blackout,
}

impl Fault {
    /// All of them.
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

impl World {
    /// Injects one fault of any kind that is possible now.
    pub(super) fn inject(self: &Arc<Self>, chance: &mut Rng) {
        // a few outlast the ten seconds after which members give up on a request
        let longest = if chance.below(50) == 0 { 14_000 } else { 2500 };
        let length = millis_below(chance, longest);
        loop {
            let fault = Fault::ALL[chance.below(Fault::ALL.len() as u64) as usize];
            if self
                .strike(fault, self.any_host(chance), length, chance)
                .is_some()
            {
                return;
            }
        }
    }

    /// Has some members that start crash again while they recover or catch up.
    pub(super) fn endanger_recovery(self: &Arc<Self>, i: usize, chance: &mut Rng) {
        let faults = [Fault::TornWrite, Fault::DiskError];
        let stormy = self.state().stormy;
        if stormy && let Some(fault) = faults.get(chance.below(16) as usize) {
            self.strike(*fault, i, Duration::from_secs(1), chance);
        }
    }

    /// `None`: it cannot be done to this member now.
    fn strike(
        self: &Arc<Self>,
        fault: Fault,
        i: usize,
        length: Duration,
        chance: &mut Rng,
    ) -> Option<()> {
        match fault {
            Fault::PowerCut => self.cut_power(i, length),
            Fault::TornWrite | Fault::DiskError => {
                self.host(i).loses_power = fault == Fault::TornWrite;
                self.host(i)
                    .disk
                    .fail_after(chance.below(24), io::ErrorKind::Other);
                self.start_after(i, length);
            }
            Fault::FullDisk => {
                let disk = self.host(i).disk.clone();
                disk.full(true);
                self.later(length, move |_| disk.full(false));
            }
            Fault::Partition | Fault::OneWayPartition | Fault::BrokenLink => {
                self.cut(self.links(fault, i, chance), length);
            }
            Fault::BadNetwork => {
                let [lost, twice, late] = [200, 200, 500].map(|most| chance.below(most));
                self.spoil(Weather { lost, twice, late }, length);
            }
            Fault::Freeze => {
                self.store(i)?;
                let process = self.host(i).process.clone();
                process.freeze();
                self.later(length, move |_| process.thaw());
            }
            Fault::ClockJump => self.store(i).map(|_| self.host(i).clock.jump(chance))?,
            Fault::Restart => {
                let store = self.store(i)?;
                self.spawn("close", async move { store.close().await });
            }
            Fault::Replacement => self.replace(i, chance.fork("replacement"))?,
            Fault::Blackout => self.blackout(length + Duration::from_millis(500)),
        }
        self.note(format!("{fault:?} at {}, for {length:?}", address(i)));
        self.state().history.faults.push(fault);
        Some(())
    }

    /// The links, each from one host to another, that a fault of the network at `i` cuts.
    fn links(&self, fault: Fault, i: usize, chance: &mut Rng) -> Vec<(usize, usize)> {
        let hosts: Vec<_> = (i..self.hosts.len()).chain(0..i).collect();
        let (few, rest) = hosts.split_at(1 + chance.below(hosts.len() as u64 / 2) as usize);
        let out = few.iter().flat_map(|a| rest.iter().map(|b| (*a, *b)));
        let back = out.clone().map(|(a, b)| (b, a));
        match fault {
            Fault::BrokenLink => vec![(i, rest[chance.below(rest.len() as u64) as usize])],
            Fault::OneWayPartition if chance.below(2) == 0 => out.collect(),
            Fault::OneWayPartition => back.collect(),
            _ => out.chain(back).collect(),
        }
    }

    fn cut(self: &Arc<Self>, links: Vec<(usize, usize)>, length: Duration) {
        for (from, to) in links {
            let (from, to) = (address(from), address(to));
            self.note(format!("{from} does not reach {to}"));
            self.network.cut(&from, &to);
            self.later(length, move |world| world.network.heal(&from, &to));
        }
    }

    fn spoil(self: &Arc<Self>, weather: Weather, length: Duration) {
        self.network.set(weather);
        self.later(length, |world| world.network.set(Weather::default()));
    }

    fn blackout(self: &Arc<Self>, length: Duration) {
        self.spoil(
            Weather {
                lost: 0,
                twice: 500,
                late: 700,
            },
            length,
        );
        (0..self.hosts.len()).for_each(|i| self.cut_power(i, Duration::ZERO));
        let world = self.clone();
        self.spawn("crashes of voters", async move {
            let _ = world.env.timeout(length, world.crash_voters()).await;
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

    fn replace(self: &Arc<Self>, i: usize, mut chance: Rng) -> Option<()> {
        let member = self.store(i)?.member();
        if std::mem::replace(&mut self.host(i).leaving, true) {
            return None;
        }
        let world = self.clone();
        self.spawn("replacement", async move {
            // an attempt of unknown outcome may have done it
            let gone = ErrorKind::Member(MemberRefusal::NotFound);
            while let Err(e) = world
                .any_store(&mut chance)
                .await
                .1
                .remove_member(member)
                .await
                && *e.kind() != gone
            {
                world.env.sleep(Duration::from_millis(500)).await;
            }
            world.note(format!("{} was removed, and is wiped", address(i)));
            world.host(i).wipe();
            world.start(i);
        });
        Some(())
    }
}
