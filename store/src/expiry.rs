use crate::{LeaseId, state::Granted};
use imbl::OrdMap;
use luthier_env::Mono;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Seconds that no process lives to see, and that a clock can still add: 300 years.
const FOR_EVER: u64 = 10_000_000_000;

/// When leases end, by the clock of whoever gives out commands. The state machine has no clock and knows only for how long.
#[derive(Debug, Default)]
pub(crate) struct Expiry {
    /// With the lease as it was when its time began.
    ends: BTreeMap<LeaseId, (Mono, Granted)>,
    order: BTreeSet<(Mono, LeaseId)>,
}

impl Expiry {
    /// Whether the lease is known: then it has its whole time from `now`.
    pub(crate) fn renew(&mut self, id: LeaseId, now: Mono) -> bool {
        let lease = self.forget(id);
        lease
            .inspect(|lease| self.follow_one(id, *lease, now))
            .is_some()
    }

    /// A lease that was [taken](Self::take) ends at `end`, unless it was renewed or granted again meanwhile.
    pub(crate) fn put_back(&mut self, id: LeaseId, end: Mono, lease: Granted) {
        if self.ends.get(&id).is_none_or(|(_, known)| *known == lease) {
            self.set(id, end, lease);
        }
    }

    fn set(&mut self, id: LeaseId, end: Mono, lease: Granted) {
        self.forget(id);
        self.ends.insert(id, (end, lease));
        self.order.insert((end, id));
    }

    /// Takes over what the state machine knows: leases that are new or were renewed have their whole time, those that it does not
    /// know are none.
    pub(crate) fn follow(&mut self, leases: &OrdMap<LeaseId, Granted>, now: Mono) {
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

    pub(crate) fn follow_one(&mut self, id: LeaseId, lease: Granted, now: Mono) {
        if self.ends.get(&id).is_none_or(|(_, known)| *known != lease) {
            self.set(
                id,
                now + Duration::from_secs(lease.seconds.min(FOR_EVER)),
                lease,
            );
        }
    }

    pub(crate) fn forget(&mut self, id: LeaseId) -> Option<Granted> {
        let (end, lease) = self.ends.remove(&id)?;
        self.order.remove(&(end, id));
        Some(lease)
    }

    pub(crate) fn remaining(&self, id: LeaseId, now: Mono) -> Option<Duration> {
        Some(self.ends.get(&id)?.0 - now)
    }

    /// Takes out those that have ended.
    pub(crate) fn take(&mut self, now: Mono) -> Vec<(LeaseId, Granted)> {
        let mut due = Vec::new();
        while let Some((end, id)) = self.order.first().copied()
            && end <= now
        {
            due.extend(self.forget(id).map(|lease| (id, lease)));
        }
        due
    }

    pub(crate) fn next(&self) -> Option<Mono> {
        Some(self.order.first()?.0)
    }
}
