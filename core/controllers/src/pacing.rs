//! Bounds on the rate of one key's reconciles and writes.
//!
//! A reconcile visits all pods of its object, so N pod changes would cost N² visits. A pause in
//! proportion to the visits lets changes accumulate, and keeps the total near linear. Kubernetes
//! uses fixed delays, such as the Job controller's `SyncJobBatchPeriod`, which also slow down small
//! objects.
//!
//! A controller that writes many objects is busy. It then holds back the states that it expects to
//! replace soon, most of which are never written.

use crate::time::debounce;
use luthier_core::Ctx;
use luthier_env::{MonotonicTime, lock};
use luthier_kube::ObjectKey;
use std::{collections::BTreeMap, sync::Mutex, time::Duration};

/// The pause for each visit of an object: some twenty times as long as the visit.
const PAUSE_PER_VISIT: Duration = Duration::from_micros(40);
/// A shorter pause is carried over to later reconciles, so a small object seldom waits.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_secs(15);
/// The visits that are free with each write of a child, which costs about as much. A workload that
/// makes progress is therefore not held back.
const VISITS_PER_WRITE: usize = 200;

/// The time for which a write counts as load. A controller can write five objects a second without
/// ever being busy.
const LOAD_PER_WRITE: Duration = Duration::from_millis(200);
/// The load above which a controller is busy: a burst of 50 writes.
const QUIET_LOAD: Duration = Duration::from_secs(10);
/// The longest time for which a busy controller holds back a write.
pub(crate) const MAX_LOAD_DELAY: Duration = Duration::from_secs(10);

/// The queue priority of a key that is settling. It passes the backlog of the largest cluster.
const SETTLING_PRIORITY: i32 = 500;
/// The queue priority of the first reconcile of an object that seems to be at rest. A new leader
/// has one for nearly every object, and other work passes up to 25,000 of them.
const REVIEW_PRIORITY: i32 = -25;

/// The recent work of one controller, by queue key.
///
/// The retry of a failed reconcile is never delayed, because a requeue would reset its backoff.
#[derive(Debug)]
pub(crate) struct Pacing<K = ObjectKey> {
    records: Mutex<BTreeMap<K, Record>>,
    /// The time at which the writes of all keys no longer count as load.
    unloaded_at: Mutex<MonotonicTime>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Record {
    /// The end of the pauses for all reconciles but the latest. That one is left out, because a
    /// single change often takes two: the second for the event of the first one's write.
    resume_at: MonotonicTime,
    /// The end of the pauses for all reconciles.
    idle_at: MonotonicTime,
    written_at: Option<MonotonicTime>,
    /// The time at which the next write was first held back because of the load.
    held_since: Option<MonotonicTime>,
    /// Whether the controller has scaled the object, and its status has yet to report the result.
    is_settling: bool,
}

impl<K> Default for Pacing<K> {
    fn default() -> Self {
        Self {
            records: Mutex::default(),
            unloaded_at: Mutex::default(),
        }
    }
}

impl<K: Ord + Clone> Pacing<K> {
    /// Returns the time after which to requeue `key`, if it must not be reconciled now.
    pub(crate) async fn pause(&self, cx: &Ctx, key: &K) -> Option<Duration> {
        let resume_at = lock(&self.records).get(key)?.resume_at;
        if cx.attempt > 0 || resume_at - cx.env.now() < MIN_PAUSE {
            return None;
        }

        // An event cuts a requeue delay short. A burst of them should ask only once more.
        debounce(cx).await;
        Some(resume_at - cx.env.now())
    }

    /// Records a reconcile that visits `visits` objects, and creates, updates or deletes `writes`.
    pub(crate) fn record_work(&self, cx: &Ctx, key: &K, visits: usize, writes: usize) {
        let unpaid = visits.saturating_sub(writes.saturating_mul(VISITS_PER_WRITE));
        let pause = PAUSE_PER_VISIT.saturating_mul(unpaid.try_into().unwrap_or(u32::MAX));
        let now = cx.env.now();

        let mut records = lock(&self.records);
        let record = records.entry(key.clone()).or_default();
        // Retries do not wait, and must not add up to a long pause afterwards.
        record.resume_at = record.idle_at.clamp(now, now + MAX_PAUSE);
        record.idle_at = record.resume_at + pause.min(MAX_PAUSE);
    }

    /// Returns the time until `interval` has passed since the last write of `key`, if any.
    pub(crate) fn write_delay(&self, cx: &Ctx, key: &K, interval: Duration) -> Option<Duration> {
        let wait = (lock(&self.records).get(key)?.written_at? + interval) - cx.env.now();
        (cx.attempt == 0 && !wait.is_zero()).then_some(wait)
    }

    /// Returns the time for which to hold back a write of `key` because the controller is busy.
    /// The delays of one write add up to at most `limit`.
    pub(crate) fn load_delay(&self, cx: &Ctx, key: &K, limit: Duration) -> Option<Duration> {
        let now = cx.env.now();
        let excess = (*lock(&self.unloaded_at) - now).saturating_sub(QUIET_LOAD);
        if cx.attempt > 0 || excess.is_zero() {
            return None;
        }

        let mut records = lock(&self.records);
        let record = records.entry(key.clone()).or_default();
        let wait = (*record.held_since.get_or_insert(now) + excess.min(limit)) - now;
        (!wait.is_zero()).then_some(wait)
    }

    /// Ends a [`load_delay`](Self::load_delay) that may not be followed by a write.
    pub(crate) fn end_load_delay(&self, key: &K) {
        if let Some(record) = lock(&self.records).get_mut(key) {
            record.held_since = None;
        }
    }

    /// Records a write for [`write_delay`](Self::write_delay) and [`load_delay`](Self::load_delay).
    pub(crate) fn record_write(&self, cx: &Ctx, key: &K) {
        let now = cx.env.now();
        let mut records = lock(&self.records);
        let record = records.entry(key.clone()).or_default();
        record.written_at = Some(now);
        record.held_since = None;

        let mut unloaded_at = lock(&self.unloaded_at);
        let latest = now + QUIET_LOAD + MAX_LOAD_DELAY;
        *unloaded_at = latest.min(now.max(*unloaded_at) + LOAD_PER_WRITE);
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

    #[test]
    fn key_has_priority_only_while_it_settles() {
        let pacing = Pacing::<u32>::default();
        pacing.set_settling(&1, true);
        pacing.set_settling(&2, false);
        let priority = |key| pacing.priority(&key, || false);
        assert!(priority(1) > priority(2));

        pacing.set_settling(&1, false);
        assert_eq!(priority(1), priority(2));
    }

    #[test]
    fn object_at_rest_yields_to_a_new_one_only_for_its_first_event() {
        let pacing = Pacing::<u32>::default();
        let new = pacing.priority(&1, || false);
        assert!(pacing.priority(&2, || true) < new);
        assert_eq!(pacing.priority(&2, || true), new);

        pacing.record_seen(&3);
        assert_eq!(pacing.priority(&3, || true), new);
    }
}
