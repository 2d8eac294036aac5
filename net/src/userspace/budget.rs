//! The bounds on a relay's connections and flows, which no single source can use up.

use luthier_env::{MonotonicTime, lock, max_open_files};
use std::{
    collections::BTreeMap,
    net::IpAddr,
    os::fd::RawFd,
    sync::{Arc, Mutex},
    time::Duration,
};

const MAX_SLOTS: usize = 32_768;
const OPEN_FILES_PER_CONNECTION: usize = 2;
/// A flow takes one descriptor, but stays long after its use, so flows get only a part of them.
const OPEN_FILES_PER_FLOW: usize = 3;
/// An eighth of the slots is kept for sources that have fewer than this.
const SMALL_SOURCE_SLOTS: usize = 16;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The budgets that all ports of one relay share.
#[derive(Debug)]
pub(super) struct Budgets {
    pub(super) connections: Arc<Budget>,
    pub(super) flows: Arc<Budget>,
}

impl Budgets {
    /// Creates budgets that fit the process's limit on open files.
    pub(super) fn of_process() -> Self {
        let open_files = max_open_files().unwrap_or(usize::MAX);
        Self {
            connections: Budget::new(open_files, OPEN_FILES_PER_CONNECTION),
            flows: Budget::new(open_files, OPEN_FILES_PER_FLOW),
        }
    }
}

/// A number of slots. A source gets three quarters of those that the others leave, because one
/// address can be a load balancer with all of a service's clients behind it.
#[derive(Debug)]
pub(super) struct Budget {
    slots: usize,
    /// The limit on open files, less an eighth that is left to the rest of the process.
    usable_files: usize,
    files_per_slot: usize,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    by_source: BTreeMap<IpAddr, usize>,
    warned_at: Option<MonotonicTime>,
}

/// One slot of a [`Budget`]. Dropping it frees the slot.
pub(super) struct Slot {
    budget: Arc<Budget>,
    source: IpAddr,
}

impl Budget {
    fn new(open_files: usize, files_per_slot: usize) -> Arc<Self> {
        let usable_files = open_files - open_files / 8;
        Arc::new(Self {
            slots: MAX_SLOTS.min(usable_files / files_per_slot),
            usable_files,
            files_per_slot,
            usage: Mutex::default(),
        })
    }

    /// Returns whether `source`, for which the socket `newest` was opened, is below its share.
    pub(super) fn has_room(&self, source: IpAddr, newest: RawFd) -> bool {
        // A new descriptor has the lowest free number, so it counts those of other relays too.
        let free_files = self
            .usable_files
            .saturating_sub(newest.unsigned_abs() as usize);

        let usage = lock(&self.usage);
        let held = usage.by_source.get(&source).copied().unwrap_or_default();
        let free = self.slots.saturating_sub(usage.total);
        let free = free.min(free_files / self.files_per_slot);
        if held < SMALL_SOURCE_SLOTS {
            return free > 0;
        }
        held < 3 * free.saturating_sub(self.slots / 8)
    }

    /// Charges a slot to `source`, whether or not it has room.
    pub(super) fn take(self: &Arc<Self>, source: IpAddr) -> Slot {
        let mut usage = lock(&self.usage);
        usage.total += 1;
        *usage.by_source.entry(source).or_default() += 1;
        Slot {
            budget: self.clone(),
            source,
        }
    }

    /// Logs that a connection of `source` was rejected, at most once a minute.
    pub(super) fn warn(&self, source: IpAddr, now: MonotonicTime) {
        let mut usage = lock(&self.usage);
        if usage
            .warned_at
            .is_some_and(|at| now < at + WARNING_INTERVAL)
        {
            return;
        }
        usage.warned_at = Some(now);
        tracing::warn!(
            "rejecting connections of {source}, which has its share of the {} that can be \
             relayed; a higher limit on open files allows up to {MAX_SLOTS}",
            self.slots
        );
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut usage = lock(&self.budget.usage);
        usage.total -= 1;
        if let Some(held) = usage
            .by_source
            .remove(&self.source)
            .filter(|held| *held > 1)
        {
            usage.by_source.insert(self.source, held - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relays_of_one_process_share_its_descriptors_and_leave_an_eighth() {
        let source = IpAddr::from([192, 0, 2, 1]);
        let mut newest = 20;
        let mut counts = Vec::new();
        for _ in 0..20 {
            let budget = Budget::new(1024, OPEN_FILES_PER_CONNECTION);
            let mut held = Vec::new();
            while budget.has_room(source, newest) {
                held.push(budget.take(source));
                newest += 2;
            }
            counts.push(held.len());
        }

        assert_eq!(counts[..2], [287, 72]);
        assert_eq!(newest, 896);
    }

    #[test]
    fn heavy_source_gets_most_slots_and_twenty_of_them_leave_some() {
        let budget = Budget::new(7314, 2);
        let fill = |host: u8| {
            let source = IpAddr::from([192, 0, 2, host]);
            let next = || budget.has_room(source, 0).then(|| budget.take(source));
            Vec::from_iter(std::iter::from_fn(next))
        };

        let held = Vec::from_iter((1..=20).map(fill));
        assert_eq!([held[0].len(), held[1].len()], [2100, 525]);
        assert_eq!(fill(21).len(), SMALL_SOURCE_SLOTS);

        drop(held);
        assert!(lock(&budget.usage).by_source.is_empty());
        assert_eq!(fill(21).len(), 2100);
    }
}
