//! Bounds on the rate of one key's reconciles and writes.
//!
//! A reconcile visits all pods of its object, so N pod changes would cost N² visits. A pause in
//! proportion to the visits lets changes accumulate, and keeps the total near linear. Kubernetes
//! uses fixed delays, such as the Job controller's `SyncJobBatchPeriod`, which also slow down small
//! objects.

use crate::{sync::lock, time::debounce};
use luthier_core::Ctx;
use luthier_env::MonotonicTime;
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

/// The recent work of one controller, by queue key.
///
/// The retry of a failed reconcile is never delayed, because a requeue would reset its backoff.
#[derive(Debug)]
pub(crate) struct Pacing<K = ObjectKey>(Mutex<BTreeMap<K, Record>>);

#[derive(Clone, Copy, Debug, Default)]
struct Record {
    /// The end of the pauses for all reconciles but the latest. That one is left out, because a
    /// single change often takes two: the second for the event of the first one's write.
    resume_at: MonotonicTime,
    /// The end of the pauses for all reconciles.
    idle_at: MonotonicTime,
    written_at: Option<MonotonicTime>,
}

impl<K> Default for Pacing<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord + Clone> Pacing<K> {
    /// Returns the time after which to requeue `key`, if it must not be reconciled now.
    pub(crate) async fn pause(&self, cx: &Ctx, key: &K) -> Option<Duration> {
        let resume_at = lock(&self.0).get(key)?.resume_at;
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

        let mut records = lock(&self.0);
        let record = records.entry(key.clone()).or_default();
        // Retries do not wait, and must not add up to a long pause afterwards.
        record.resume_at = record.idle_at.clamp(now, now + MAX_PAUSE);
        record.idle_at = record.resume_at + pause.min(MAX_PAUSE);
    }

    /// Returns the time until `interval` has passed since the last write of `key`, if any.
    pub(crate) fn write_delay(&self, cx: &Ctx, key: &K, interval: Duration) -> Option<Duration> {
        let wait = (lock(&self.0).get(key)?.written_at? + interval) - cx.env.now();
        (cx.attempt == 0 && !wait.is_zero()).then_some(wait)
    }

    /// Records a write for [`write_delay`](Self::write_delay).
    pub(crate) fn record_write(&self, cx: &Ctx, key: &K) {
        lock(&self.0).entry(key.clone()).or_default().written_at = Some(cx.env.now());
    }

    /// Drops the record of a key whose object was deleted.
    pub(crate) fn forget(&self, key: &K) {
        lock(&self.0).remove(key);
    }
}
