//! Reconcile counters and queue depths.

use crate::runner::{ReconcileEvent, ReconcileOutcome};
use std::{
    collections::BTreeMap,
    fmt::{self, Display, Write},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

/// Metrics for all loops of a process. Clones share the counters. [`Display`] writes the Prometheus
/// text format.
#[derive(Clone, Debug, Default)]
pub struct Metrics(Arc<Mutex<BTreeMap<&'static str, LoopMetrics>>>);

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
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(crate) fn record(&self, r: &ReconcileEvent<'_>, depth: usize) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
        let mut family =
            |name: &str, kind: &str, write: &dyn Fn(&str, &LoopMetrics, &mut String)| {
                let mut lines = String::new();
                for (l, m) in &all {
                    write(l, m, &mut lines);
                }
                write!(f, "# TYPE {name} {kind}\n{lines}")
            };
        family("luthier_reconcile_total", "counter", &|l, m, out| {
            for (result, n) in [
                ("done", m.done),
                ("error", m.errors),
                ("panic", m.panics),
                ("timeout", m.timeouts),
            ] {
                let _ = writeln!(
                    out,
                    "luthier_reconcile_total{{loop=\"{l}\",result=\"{result}\"}} {n}"
                );
            }
        })?;
        family(
            "luthier_reconcile_seconds_total",
            "counter",
            &|l, m, out| {
                let _ = writeln!(
                    out,
                    "luthier_reconcile_seconds_total{{loop=\"{l}\"}} {}",
                    m.busy.as_secs_f64()
                );
            },
        )?;
        family("luthier_queue_depth", "gauge", &|l, m, out| {
            let _ = writeln!(out, "luthier_queue_depth{{loop=\"{l}\"}} {}", m.depth);
        })
    }
}
