//! The counters of one pod's probes (Kubernetes: pkg/kubelet/prober/worker.go).

use super::timings::DEFAULT_BOUNDS_SECONDS;
use crate::lifecycle::probe_schedule::ProbeType;
use luthier_core::Histogram;
use luthier_env::lock;
use std::{sync::Mutex, time::Duration};

/// The runs of a pod's probes. Its probe tasks count them, and a scrape reads them.
#[derive(Debug, Default)]
pub(crate) struct ProbeMetrics(Mutex<Vec<ProbeRuns>>);

/// The runs of one probe, over all restarts of its container.
#[derive(Clone, Debug)]
pub(crate) struct ProbeRuns {
    pub(crate) container: String,
    pub(crate) probe_type: ProbeType,
    pub(crate) successes: u64,
    pub(crate) failures: u64,
    /// The runs without a result.
    pub(crate) unknown: u64,
    /// As in Kubernetes, without those of failures.
    pub(crate) durations: Histogram,
}

impl ProbeMetrics {
    pub(crate) fn read(&self) -> Vec<ProbeRuns> {
        lock(&self.0).clone()
    }

    pub(crate) fn count(
        &self,
        container: &str,
        probe_type: ProbeType,
        has_succeeded: Option<bool>,
        took: Duration,
    ) {
        let mut probes = lock(&self.0);
        let is_this =
            |runs: &ProbeRuns| runs.container == container && runs.probe_type == probe_type;
        let index = probes.iter().position(is_this).unwrap_or_else(|| {
            probes.push(ProbeRuns {
                container: container.to_owned(),
                probe_type,
                successes: 0,
                failures: 0,
                unknown: 0,
                durations: Histogram::new(DEFAULT_BOUNDS_SECONDS),
            });
            probes.len() - 1
        });

        let runs = &mut probes[index];
        match has_succeeded {
            Some(true) => runs.successes += 1,
            Some(false) => runs.failures += 1,
            None => runs.unknown += 1,
        }
        if has_succeeded != Some(false) {
            runs.durations.observe(took.as_secs_f64());
        }
    }
}
