//! Reconcile counters and queue depths.

use crate::{
    MetricSet,
    observer::{ReconcileEvent, ReconcileOutcome},
    queue_metrics::QueueMetrics,
};
use luthier_env::lock;
use std::{
    collections::BTreeMap,
    fmt::{self, Display},
    sync::{Arc, Mutex},
    time::Duration,
};

/// Metrics for all loops of a process. Clones share the counters. [`Display`] writes the Prometheus
/// text format.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    loops: Arc<Mutex<BTreeMap<&'static str, LoopMetrics>>>,
    pub(crate) queues: QueueMetrics,
}

/// The metrics of one loop.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LoopMetrics {
    /// Number of reconciles that succeeded.
    pub done: u64,
    /// Number of reconciles that returned an error.
    pub errors: u64,
    /// Number of reconciles that panicked.
    pub panics: u64,
    /// Number of reconciles that timed out.
    pub timeouts: u64,
    /// Total time spent in reconciles.
    pub busy: Duration,
    /// Number of keys that are ready and waiting for a worker.
    pub depth: usize,
}

impl Metrics {
    /// Returns the current metrics of each loop, by loop name.
    pub fn snapshot(&self) -> BTreeMap<&'static str, LoopMetrics> {
        lock(&self.loops).clone()
    }

    pub(crate) fn record(&self, r: &ReconcileEvent<'_>, depth: usize) {
        let mut all = lock(&self.loops);
        let m = all.entry(r.name).or_default();
        match r.outcome {
            ReconcileOutcome::Done => m.done += 1,
            ReconcileOutcome::Error(_) => m.errors += 1,
            ReconcileOutcome::Panic(_) => m.panics += 1,
            ReconcileOutcome::TimeLimit => m.timeouts += 1,
        }
        m.busy += r.took;
        m.depth = depth;
    }
}

impl Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.snapshot();
        let loops = || all.iter().map(|(name, m)| ([("loop", *name)], m));
        let results = loops().flat_map(|([name], m)| {
            let counts = [
                ("done", m.done),
                ("error", m.errors),
                ("panic", m.panics),
                ("timeout", m.timeouts),
            ];
            counts.map(|(result, count)| ([name, ("result", result)], count as f64))
        });
        let set = MetricSet::default()
            .with_counter("luthier_reconcile_total", "Number of reconciles", results)
            .with_counter(
                "luthier_reconcile_seconds_total",
                "Time spent in reconciles",
                loops().map(|(labels, m)| (labels, m.busy.as_secs_f64())),
            )
            .with_gauge(
                "luthier_queue_depth",
                "Number of keys that wait for a worker",
                loops().map(|(labels, m)| (labels, m.depth as f64)),
            );
        write!(f, "{}", self.queues.export(set))
    }
}
