//! The delays by which the controllers save work under a backlog. No event extends one.
//!
//! The controllers have a [`backlog`] while keys wait for a worker, or while their reconciles
//! compute most of the time. They share this measure: in an overloaded server only the slowest
//! stage has a queue, and the writes of all others compete with it. Without a backlog, every state
//! is written when it is computed. With one, there are two delays:
//!
//! - A write that will soon be replaced is [held](Pacing::hold), in proportion to the wait.
//! - A key [pauses](paced) in proportion to the time that its reconcile computed. That visits all
//!   pods of an object, so N pod changes would otherwise cost N² visits.
//!
//! Neither lets a status overtake the [endpoints](publisher) of its pods, and holds do not move
//! [`deadlines`]. A retry is never delayed, because a requeue would reset its backoff.

mod backlog;
mod deadlines;
mod paced;
mod publisher;

pub(crate) use deadlines::{backdate, is_deadline_near};
pub(crate) use paced::Paced;
pub(crate) use publisher::Publisher;

use backlog::Backlog;
use deadlines::ProgressDates;
use luthier_core::Ctx;
use luthier_env::{MonotonicTime, lock};
use luthier_kube::ObjectKey;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

/// A write is held for this many waits in the queue, because its successor passes several queues.
const WAITS_PER_HOLD: u32 = 4;
/// The longest hold of a state on which nothing acts.
pub(crate) const MAX_HOLD: Duration = Duration::from_secs(10);

/// The queue priority of a key that does not pause.
pub(crate) const URGENT_PRIORITY: i32 = 1000;
/// The queue priority of a key that is settling. It passes the backlog of the largest cluster.
const SETTLING_PRIORITY: i32 = 500;
/// The queue priority of the first reconcile of an object that seems to be at rest. A new leader
/// has one for nearly every object, and other work passes up to 25,000 of them.
const REVIEW_PRIORITY: i32 = -25;

/// The state that all controllers of one registration share.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    backlog: Mutex<Backlog>,
    publishers: Mutex<Vec<Arc<Publisher>>>,
    dates: ProgressDates,
}

/// The holds and priorities of one controller, by queue key.
#[derive(Debug)]
pub(crate) struct Pacing<K = ObjectKey> {
    records: Mutex<BTreeMap<K, Record>>,
    shared: Arc<Shared>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Record {
    /// The end of the hold on the next write.
    held_until: Option<MonotonicTime>,
    /// Whether the controller has scaled the object, and its status has yet to report the result.
    is_settling: bool,
}

impl<K: Ord + Clone> Pacing<K> {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            records: Mutex::default(),
            shared,
        }
    }

    pub(crate) fn dates(&self) -> &ProgressDates {
        &self.shared.dates
    }

    /// Returns the time after which to try a write of `key` again, if a backlog holds it. The holds
    /// of one write add up to at most `limit`.
    pub(crate) fn hold(&self, cx: &Ctx, key: &K, limit: Duration) -> Option<Duration> {
        self.hold_at(cx.env.now(), key, limit)
            .filter(|_| cx.attempt == 0)
    }

    fn hold_at(&self, now: MonotonicTime, key: &K, limit: Duration) -> Option<Duration> {
        let backlog = lock(&self.shared.backlog);
        let time = backlog.wait(now)?.saturating_mul(WAITS_PER_HOLD);

        let mut records = lock(&self.records);
        let record = records.entry(key.clone()).or_default();
        let end = record.held_until.unwrap_or(now + time).min(now + limit);
        record.held_until = Some(end);
        (now < end).then(|| end.min(backlog.expires_at()) - now)
    }

    /// Records that `key` is written, so that its next write may be held again.
    pub(crate) fn end_hold(&self, key: &K) {
        if let Some(record) = lock(&self.records).get_mut(key) {
            record.held_until = None;
        }
    }

    /// Records that `key` is known, so that its later events do not yield to others. A reconcile
    /// calls this, because [`priority`](Self::priority) records only the keys that it lets yield.
    pub(crate) fn record_seen(&self, key: &K) {
        let mut records = lock(&self.records);
        if !records.contains_key(key) {
            records.insert(key.clone(), Record::default());
        }
    }

    /// Records whether the status of `key` has yet to report the result of a scaling.
    pub(crate) fn set_settling(&self, key: &K, is_settling: bool) {
        let mut records = lock(&self.records);
        if is_settling {
            records.entry(key.clone()).or_default().is_settling = true;
        } else if let Some(record) = records.get_mut(key) {
            record.is_settling = false;
        }
    }

    /// Returns the queue priority of `key`. Work that has begun is finished first, or each status
    /// would wait for the whole backlog of objects that have yet to get their pods.
    ///
    /// A key that `is_at_rest` yields to others only for the event that first queues it, and only if
    /// it has not been [seen](Self::record_seen). Its status may not show the cause of a later one.
    pub(crate) fn priority(&self, key: &K, is_at_rest: impl FnOnce() -> bool) -> i32 {
        let is_settling = lock(&self.records).get(key).map(|r| r.is_settling);
        match is_settling {
            Some(true) => SETTLING_PRIORITY,
            None if is_at_rest() => {
                self.record_seen(key);
                REVIEW_PRIORITY
            }
            Some(false) | None => 0,
        }
    }

    /// Drops the record of a key whose object was deleted.
    pub(crate) fn forget(&self, key: &K) {
        lock(&self.records).remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the hold of a reconcile at `now` that has `waited`. All are in milliseconds.
    fn hold(pacing: &Pacing<()>, now: u64, waited: u64) -> Option<u128> {
        let now = MonotonicTime(Duration::from_millis(now));
        lock(&pacing.shared.backlog).record_wait(Duration::from_millis(waited), now);
        pacing
            .hold_at(now, &(), MAX_HOLD)
            .map(|time| time.as_millis())
    }

    #[test]
    fn write_is_held_only_while_keys_wait_for_a_worker() {
        let pacing = Pacing::new(Arc::default());
        assert_eq!(hold(&pacing, 6000, 49), None);
        assert_eq!(hold(&pacing, 7000, 1000), Some(1000));
        assert_eq!(hold(&pacing, 7100, 0), Some(900));
        assert_eq!(hold(&pacing, 8000, 0), None);
    }

    #[test]
    fn growing_backlog_does_not_extend_a_hold() {
        let pacing = Pacing::new(Arc::default());
        assert_eq!(hold(&pacing, 9000, 100), Some(400));
        assert_eq!(hold(&pacing, 9300, 9000), Some(100));
        assert_eq!(hold(&pacing, 9400, 9000), None);

        pacing.end_hold(&());
        assert_eq!(hold(&pacing, 9500, 9000), Some(2000));
        assert_eq!(hold(&pacing, 19_400, 9000), Some(100));
    }

    #[test]
    fn key_has_priority_only_while_it_settles() {
        let pacing = Pacing::<u32>::new(Arc::default());
        pacing.set_settling(&1, true);
        pacing.set_settling(&2, false);
        let priority = |key| pacing.priority(&key, || false);
        assert!(priority(1) > priority(2));

        pacing.set_settling(&1, false);
        assert_eq!(priority(1), priority(2));
    }

    #[test]
    fn object_at_rest_yields_to_a_new_one_only_for_its_first_event() {
        let pacing = Pacing::<u32>::new(Arc::default());
        let new = pacing.priority(&1, || false);
        assert!(pacing.priority(&2, || true) < new);
        assert_eq!(pacing.priority(&2, || true), new);

        pacing.record_seen(&3);
        assert_eq!(pacing.priority(&3, || true), new);
    }
}
