//! The measurements that belong to one pod and end with it: its start, and the runs of its probes
//! (Kubernetes: pkg/kubelet/prober/worker.go).

use super::timings::{self, DEFAULT_BOUNDS_SECONDS};
use crate::lifecycle::probe_schedule::ProbeType;
use k8s_openapi::api::core::v1::Pod;
use luthier_core::{Histogram, MetricRecorder};
use luthier_env::MonotonicTime;
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct PodTimings {
    /// The time of the first sync, while a pod that was pending then still is.
    pending_since: Option<MonotonicTime>,
    pub(crate) probes: Vec<ProbeRuns>,
}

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

impl PodTimings {
    /// Begins at this agent's first sync of `pod`.
    pub(crate) fn new(pod: &Pod, now: MonotonicTime) -> Self {
        Self {
            pending_since: (phase(pod) == "Pending").then_some(now),
            probes: Vec::new(),
        }
    }

    /// Records the duration of the pod's start at the first version in which it has run.
    pub(crate) fn follow(&mut self, recorder: &MetricRecorder, pod: &Pod, now: MonotonicTime) {
        if matches!(phase(pod), "Running" | "Succeeded")
            && let Some(since) = self.pending_since.take()
        {
            timings::pod_start(recorder, now - since);
        }
    }

    pub(crate) fn count_probe(
        &mut self,
        container: &str,
        probe_type: ProbeType,
        has_succeeded: Option<bool>,
        took: Duration,
    ) {
        let is_this =
            |runs: &ProbeRuns| runs.container == container && runs.probe_type == probe_type;
        let index = self.probes.iter().position(is_this).unwrap_or_else(|| {
            self.probes.push(ProbeRuns {
                container: container.to_owned(),
                probe_type,
                successes: 0,
                failures: 0,
                unknown: 0,
                durations: Histogram::new(DEFAULT_BOUNDS_SECONDS),
            });
            self.probes.len() - 1
        });

        let runs = &mut self.probes[index];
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

fn phase(pod: &Pod) -> &str {
    let phase = pod
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    phase.unwrap_or("Pending")
}
