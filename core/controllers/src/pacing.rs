//! The delays by which a controller saves work. No event extends one.
//!
//! A controller has a *backlog* while keys wait in its queue for a worker. Only then does it
//! [hold](Pacing::hold) a write that it expects to replace soon, for a time in proportion to that
//! wait. A controller that keeps up writes every state that it computes.
//!
//! One object can also outrun its controller. A reconcile visits all its pods, so N pod changes
//! would cost N² visits. A key that keeps a worker busy for more than about a twentieth of the time
//! therefore [pauses](Pacing::pause) between reconciles. A change after a quiet time does not wait.

use crate::time::debounce;
use luthier_core::Ctx;
use luthier_env::{MonotonicTime, lock};
use luthier_kube::ObjectKey;
use std::{collections::BTreeMap, sync::Mutex, time::Duration};

/// The pause for each visit of an object: some twenty times as long as the visit.
const PAUSE_PER_VISIT: Duration = Duration::from_micros(40);
/// A shorter pause is carried over to later reconciles, so a small object seldom waits.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// The visits that are free with each write of a child, which costs about as much. A workload that
/// makes progress is therefore not held back.
const VISITS_PER_WRITE: usize = 200;

/// The wait in the queue from which a controller has a backlog.
const MIN_BACKLOG_WAIT: Duration = Duration::from_millis(100);
/// The time for which such a wait counts. Keys with priority pass the backlog and do not show it.
const BACKLOG_LIFETIME: Duration = Duration::from_millis(500);
/// A write is held for this many waits in the queue, because its successor passes several queues.
const WAITS_PER_HOLD: u32 = 4;
const MAX_HOLD: Duration = Duration::from_secs(10);

/// The queue priority of a key that is settling. It passes the backlog of the largest cluster.
pub(crate) const SETTLING_PRIORITY: i32 = 500;
/// The queue priority of the first reconcile of an object that seems to be at rest. A new leader
/// has one for nearly every object, and other work passes up to 25,000 of them.
const REVIEW_PRIORITY: i32 = -25;

/// The recent work of one controller, by queue key.
///
/// The retry of a failed reconcile is never delayed, because a requeue would reset its backoff.
#[derive(Debug)]
pub(crate) struct Pacing<K = ObjectKey> {
    records: Mutex<BTreeMap<K, Record>>,
    backlog: Mutex<Backlog>,
}

/// The latest long wait in a controller's queue.
#[derive(Debug, Default)]
struct Backlog {
    /// The time of the first reconcile. Until then, keys waited for caches and not for a worker.
    started_at: Option<MonotonicTime>,
    wait: Duration,
    expires_at: MonotonicTime,
}

impl Backlog {
    fn record(&mut self, waited: Duration, now: MonotonicTime) {
        let wait = waited.min(now - *self.started_at.get_or_insert(now));
        if wait >= MIN_BACKLOG_WAIT {
            self.wait = wait;
            self.expires_at = now + BACKLOG_LIFETIME;
        }
    }

    /// Returns the length of a hold that begins now, or `None` if the controller keeps up.
    fn hold_time(&self, now: MonotonicTime) -> Option<Duration> {
        (now < self.expires_at).then(|| self.wait.saturating_mul(WAITS_PER_HOLD).min(MAX_HOLD))
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Record {
    /// The end of the pauses for all reconciles but the latest. That one is left out, because a
    /// single change often takes two: the second for the event of the first one's write.
    resume_at: MonotonicTime,
    /// The end of the pauses for all reconciles.
    idle_at: MonotonicTime,
    /// The end of the hold on the next write.
    held_until: Option<MonotonicTime>,
    /// Whether the controller has scaled the object, and its status has yet to report the result.
    is_settling: bool,
}

impl<K> Default for Pacing<K> {
    fn default() -> Self {
        Self {
            records: Mutex::default(),
            backlog: Mutex::default(),
        }
    }
}

impl<K: Ord + Clone> Pacing<K> {
    /// Measures the backlog. Each reconcile begins with this or with [`pause`](Self::pause).
    pub(crate) fn record_wait(&self, cx: &Ctx) {
        lock(&self.backlog).record(cx.waited, cx.env.now());
    }

    /// Returns the time after which to requeue `key`, if it must not be reconciled now.
    pub(crate) async fn pause(&self, cx: &Ctx, key: &K) -> Option<Duration> {
        self.record_wait(cx);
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

    /// Returns the time for which to hold an interim write of `key`, if there is a backlog.
    pub(crate) fn hold(&self, cx: &Ctx, key: &K) -> Option<Duration> {
        self.hold_at(cx.env.now(), key).filter(|_| cx.attempt == 0)
    }

    fn hold_at(&self, now: MonotonicTime, key: &K) -> Option<Duration> {
        let time = lock(&self.backlog).hold_time(now)?;
        let mut records = lock(&self.records);
        let record = records.entry(key.clone()).or_default();
        let wait = *record.held_until.get_or_insert(now + time) - now;
        (!wait.is_zero()).then_some(wait)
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
        lock(&pacing.backlog).record(Duration::from_millis(waited), now);
        pacing.hold_at(now, &()).map(|time| time.as_millis())
    }

    #[test]
    fn write_is_held_only_while_keys_wait_for_a_worker() {
        let pacing = Pacing::default();
        assert_eq!(hold(&pacing, 5000, 5000), None, "the caches were syncing");
        assert_eq!(hold(&pacing, 6000, 99), None);
        assert_eq!(hold(&pacing, 7000, 1000), Some(4000));
        assert_eq!(hold(&pacing, 7100, 0), Some(3900));
        assert_eq!(hold(&pacing, 7500, 0), None);
    }

    #[test]
    fn growing_backlog_does_not_extend_a_hold() {
        let pacing = Pacing::default();
        assert_eq!(hold(&pacing, 0, 0), None);
        assert_eq!(hold(&pacing, 9000, 100), Some(400));
        assert_eq!(hold(&pacing, 9300, 9000), Some(100));
        assert_eq!(hold(&pacing, 9400, 9000), None);

        pacing.end_hold(&());
        assert_eq!(hold(&pacing, 9500, 9000), Some(10_000));
    }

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
