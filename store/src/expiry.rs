use crate::LeaseId;
use imbl::OrdMap;
use luthier_env::Mono;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// When leases end, by the clock of whoever gives out commands. The state machine has no clock and knows only for how long.
#[derive(Debug, Default)]
pub(crate) struct Expiry {
    /// With how often the lease had been renewed by a command.
    ends: BTreeMap<LeaseId, (Mono, u64)>,
    order: BTreeSet<(Mono, LeaseId)>,
}

impl Expiry {
    /// The lease runs for `ttl` from `now`.
    pub(crate) fn begin(&mut self, id: LeaseId, ttl: Duration, now: Mono) {
        let renewed = self.forget(id).unwrap_or(0);
        self.set(id, now + ttl, renewed);
    }

    /// The lease ends at `end`, unless it is renewed more often than this.
    pub(crate) fn set(&mut self, id: LeaseId, end: Mono, renewed: u64) {
        self.forget(id);
        self.ends.insert(id, (end, renewed));
        self.order.insert((end, id));
    }

    /// Takes over what the state machine knows: leases that are new or were renewed have their whole time, those that it does not
    /// know are none.
    pub(crate) fn follow(&mut self, leases: &OrdMap<LeaseId, (u64, u64)>, now: Mono) {
        for (id, lease) in leases {
            self.follow_one(*id, *lease, now);
        }
        if self.ends.len() > leases.len() {
            let gone = self.ends.keys().filter(|id| !leases.contains_key(*id));
            for id in gone.copied().collect::<Vec<_>>() {
                self.forget(id);
            }
        }
    }

    pub(crate) fn follow_one(&mut self, id: LeaseId, (seconds, renewed): (u64, u64), now: Mono) {
        if self
            .ends
            .get(&id)
            .is_none_or(|(_, known)| *known != renewed)
        {
            self.set(id, now + Duration::from_secs(seconds), renewed);
        }
    }

    /// Forgets a lease; how often it had been renewed.
    pub(crate) fn forget(&mut self, id: LeaseId) -> Option<u64> {
        let (end, renewed) = self.ends.remove(&id)?;
        self.order.remove(&(end, id));
        Some(renewed)
    }

    pub(crate) fn remaining(&self, id: LeaseId, now: Mono) -> Option<Duration> {
        Some(self.ends.get(&id)?.0 - now)
    }

    /// Takes out those that have ended, with how often they had been renewed.
    pub(crate) fn take(&mut self, now: Mono) -> Vec<(LeaseId, u64)> {
        let mut due = Vec::new();
        while let Some((end, id)) = self.order.first().copied()
            && end <= now
        {
            due.extend(self.forget(id).map(|renewed| (id, renewed)));
        }
        due
    }

    pub(crate) fn next(&self) -> Option<Mono> {
        Some(self.order.first()?.0)
    }
}
