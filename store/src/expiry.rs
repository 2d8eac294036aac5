use crate::{LeaseId, state::LeaseState};
use imbl::OrdMap;
use luthier_env::MonotonicTime;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Cap on a lease's TTL: about 300 years, which is effectively infinite but does not overflow the
/// clock.
const MAX_TTL_SECONDS: u64 = 10_000_000_000;

/// Lease deadlines, by the clock of the member that submits commands.
///
/// The state machine has no clock and stores only TTLs.
#[derive(Debug, Default)]
pub(crate) struct LeaseExpiry {
    /// The deadline of each lease, and the lease's state when its timer started.
    deadlines: BTreeMap<LeaseId, (MonotonicTime, LeaseState)>,
    order: BTreeSet<(MonotonicTime, LeaseId)>,
}

impl LeaseExpiry {
    /// Restarts the full TTL of a lease from `now`. Returns `false` if the lease is unknown.
    pub(crate) fn renew(&mut self, id: LeaseId, now: MonotonicTime) -> bool {
        let lease = self.remove(id);
        lease
            .inspect(|lease| self.sync_one(id, *lease, now))
            .is_some()
    }

    /// Gives a lease that was [taken](Self::take_expired) a new `deadline`, unless it has been
    /// renewed or granted again since.
    pub(crate) fn reschedule(&mut self, id: LeaseId, deadline: MonotonicTime, lease: LeaseState) {
        if self
            .deadlines
            .get(&id)
            .is_none_or(|(_, known)| *known == lease)
        {
            self.set(id, deadline, lease);
        }
    }

    fn set(&mut self, id: LeaseId, deadline: MonotonicTime, lease: LeaseState) {
        self.remove(id);
        self.deadlines.insert(id, (deadline, lease));
        self.order.insert((deadline, id));
    }

    /// Synchronizes with the state machine: new and renewed leases get their full TTL, and leases
    /// that no longer exist are removed.
    pub(crate) fn sync(&mut self, leases: &OrdMap<LeaseId, LeaseState>, now: MonotonicTime) {
        for (id, lease) in leases {
            self.sync_one(*id, *lease, now);
        }
        if self.deadlines.len() > leases.len() {
            let revoked = self.deadlines.keys().filter(|id| !leases.contains_key(*id));
            for id in revoked.copied().collect::<Vec<_>>() {
                self.remove(id);
            }
        }
    }

    pub(crate) fn sync_one(&mut self, id: LeaseId, lease: LeaseState, now: MonotonicTime) {
        if self
            .deadlines
            .get(&id)
            .is_none_or(|(_, known)| *known != lease)
        {
            self.set(
                id,
                now + Duration::from_secs(lease.seconds.min(MAX_TTL_SECONDS)),
                lease,
            );
        }
    }

    pub(crate) fn remove(&mut self, id: LeaseId) -> Option<LeaseState> {
        let (deadline, lease) = self.deadlines.remove(&id)?;
        self.order.remove(&(deadline, id));
        Some(lease)
    }

    pub(crate) fn remaining(&self, id: LeaseId, now: MonotonicTime) -> Option<Duration> {
        Some(self.deadlines.get(&id)?.0 - now)
    }

    /// Removes and returns the expired leases.
    pub(crate) fn take_expired(&mut self, now: MonotonicTime) -> Vec<(LeaseId, LeaseState)> {
        let mut due = Vec::new();
        while let Some((deadline, id)) = self.order.first().copied()
            && deadline <= now
        {
            due.extend(self.remove(id).map(|lease| (id, lease)));
        }
        due
    }

    pub(crate) fn next(&self) -> Option<MonotonicTime> {
        Some(self.order.first()?.0)
    }
}
