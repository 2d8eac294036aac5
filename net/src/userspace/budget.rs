//! The bounds on a relay's connections and flows, which no single source can use up.

use luthier_env::{MonotonicTime, lock};
use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

const MAX_SLOTS: usize = 32_768;
/// A connection takes two descriptors, and a process may have several relays and other work.
const OPEN_FILES_PER_CONNECTION: usize = 6;
const OPEN_FILES_PER_FLOW: usize = 16;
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
            connections: Budget::new(MAX_SLOTS.min(open_files / OPEN_FILES_PER_CONNECTION)),
            flows: Budget::new(MAX_SLOTS.min(open_files / OPEN_FILES_PER_FLOW)),
        }
    }
}

fn max_open_files() -> Option<usize> {
    let limits = std::fs::read_to_string("/proc/self/limits").ok()?;
    let (_, values) = limits.split_once("Max open files")?;
    values.split_whitespace().next()?.parse().ok()
}

/// A number of slots. A source gets three quarters of those that the others leave, because one
/// address can be a load balancer with all of a service's clients behind it.
#[derive(Debug)]
pub(super) struct Budget {
    slots: usize,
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
    fn new(slots: usize) -> Arc<Self> {
        Arc::new(Self {
            slots,
            usage: Mutex::default(),
        })
    }

    /// Returns whether `source` is below its share.
    pub(super) fn has_room(&self, source: IpAddr) -> bool {
        let usage = lock(&self.usage);
        let held = usage.by_source.get(&source).copied().unwrap_or_default();
        let free = self.slots.saturating_sub(usage.total);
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
    fn heavy_source_gets_most_slots_and_twenty_of_them_leave_some() {
        let budget = Budget::new(3200);
        let fill = |host: u8| {
            let source = IpAddr::from([192, 0, 2, host]);
            let next = || budget.has_room(source).then(|| budget.take(source));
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
