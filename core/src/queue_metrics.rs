//! The `workqueue_*` metrics of client-go, which dashboards for controllers expect.

use crate::{Histogram, MetricSet, queue::QueueCounts};
use luthier_env::{Clock, MonotonicTime, lock};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

const BOUNDS_SECONDS: &[f64] = &[1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 0.01, 0.1, 1.0, 10.0];

/// The metrics of all queues, by loop name. Loops with one name add up.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueueMetrics(Arc<Mutex<BTreeMap<&'static str, Arc<Mutex<Totals>>>>>);

#[derive(Clone, Debug)]
struct Totals {
    clock: Arc<dyn Clock>,
    counts: QueueCounts,
    waited: Histogram,
    worked: Histogram,
    /// The start of each reconcile in progress.
    running: Vec<MonotonicTime>,
}

/// The recorder of one running loop. Dropping it removes the loop's keys from the depth.
pub(crate) struct QueueRecorder {
    totals: Arc<Mutex<Totals>>,
    reported: QueueCounts,
}

/// A reconcile in progress, which ends when this is dropped.
pub(crate) struct Work {
    totals: Arc<Mutex<Totals>>,
    started_at: MonotonicTime,
}

impl QueueMetrics {
    pub(crate) fn recorder(&self, name: &'static str, clock: &Arc<dyn Clock>) -> QueueRecorder {
        let new = || {
            Arc::new(Mutex::new(Totals {
                clock: clock.clone(),
                counts: QueueCounts::default(),
                waited: Histogram::new(BOUNDS_SECONDS),
                worked: Histogram::new(BOUNDS_SECONDS),
                running: Vec::new(),
            }))
        };
        QueueRecorder {
            totals: lock(&self.0).entry(name).or_insert_with(new).clone(),
            reported: QueueCounts::default(),
        }
    }

    pub(crate) fn export(&self, set: MetricSet) -> MetricSet {
        let all: Vec<_> = lock(&self.0)
            .iter()
            .map(|(name, totals)| ([("name", *name)], lock(totals).clone()))
            .collect();
        let each = |value: fn(&Totals) -> f64| all.iter().map(move |(l, t)| (*l, value(t)));
        set.with_gauge(
            "workqueue_depth",
            "Number of keys that wait for a worker",
            each(|t| t.counts.depth as f64),
        )
        .with_counter(
            "workqueue_adds_total",
            "Number of keys that became ready",
            each(|t| t.counts.adds as f64),
        )
        .with_counter(
            "workqueue_retries_total",
            "Number of keys that were requeued with a delay",
            each(|t| t.counts.retries as f64),
        )
        .with_histogram(
            "workqueue_queue_duration_seconds",
            "Time that a key waited for a worker",
            all.iter().map(|(labels, t)| (*labels, t.waited.clone())),
        )
        .with_histogram(
            "workqueue_work_duration_seconds",
            "Time that a reconcile took",
            all.iter().map(|(labels, t)| (*labels, t.worked.clone())),
        )
        .with_gauge(
            "workqueue_unfinished_work_seconds",
            "Total age of the reconciles in progress",
            each(|t| t.running_seconds().sum()),
        )
        .with_gauge(
            "workqueue_longest_running_processor_seconds",
            "Age of the oldest reconcile in progress",
            each(|t| t.running_seconds().fold(0.0, f64::max)),
        )
    }
}

impl Totals {
    fn running_seconds(&self) -> impl Iterator<Item = f64> {
        let starts = self.running.iter();
        starts.map(|at| (self.clock.now() - *at).as_secs_f64())
    }
}

impl QueueRecorder {
    /// Records the current counts of the loop's queue.
    pub(crate) fn update(&mut self, counts: QueueCounts) {
        let before = std::mem::replace(&mut self.reported, counts);
        if before != counts {
            let total = &mut lock(&self.totals).counts;
            total.adds += counts.adds - before.adds;
            total.retries += counts.retries - before.retries;
            total.depth = total.depth + counts.depth - before.depth;
        }
    }

    /// Records the start of a reconcile whose key has `waited` for a worker.
    pub(crate) fn start(&self, waited: Duration) -> Work {
        let mut totals = lock(&self.totals);
        let started_at = totals.clock.now();
        totals.waited.observe(waited.as_secs_f64());
        totals.running.push(started_at);
        Work {
            totals: self.totals.clone(),
            started_at,
        }
    }
}

impl Drop for QueueRecorder {
    fn drop(&mut self) {
        lock(&self.totals).counts.depth -= self.reported.depth;
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        let mut totals = lock(&self.totals);
        let took = totals.clock.now() - self.started_at;
        totals.worked.observe(took.as_secs_f64());
        if let Some(i) = totals.running.iter().position(|at| *at == self.started_at) {
            totals.running.swap_remove(i);
        }
    }
}
