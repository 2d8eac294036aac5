//! The types of probes, and the schedule and result of each.
//!
//! Source: `pkg/kubelet/prober/worker.go`.

use crate::{
    lifecycle::{actions::ProbeResults, history::History},
    spec::containers::pod_containers,
};
use k8s_openapi::api::core::v1::{Container, Pod, Probe};
use luthier_env::MonotonicTime;
use luthier_runtime::ContainerId;
use std::{fmt, time::Duration};

/// Returns the probes that should be running (`doProbe` in pkg/kubelet/prober/worker.go).
pub(super) fn due(pod: &Pod, history: &History) -> Vec<(ContainerId, ProbeType)> {
    let mut due = Vec::new();
    for spec in pod_containers(pod) {
        let newest = history.view.container(spec.name());
        let Some(running) = newest.filter(|c| c.state.is_running()) else {
            continue;
        };

        let results = history.results.probes.get(&running.id).copied();
        let is_stopping = history
            .record
            .run(running)
            .is_some_and(|run| run.stop.is_some());
        for probe_type in ProbeType::ALL {
            if probe_type.should_run(&spec.container, results.unwrap_or_default(), is_stopping) {
                due.push((running.id.clone(), probe_type));
            }
        }
    }
    due
}

/// The type of a probe.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProbeType {
    /// The other probes wait until it succeeds.
    Startup,
    /// A failure kills the container.
    Liveness,
    /// A failure removes the pod from the endpoints of Services.
    Readiness,
}

impl ProbeType {
    pub(crate) const ALL: [Self; 3] = [Self::Startup, Self::Liveness, Self::Readiness];

    pub(crate) fn of(self, c: &Container) -> Option<&Probe> {
        match self {
            Self::Startup => c.startup_probe.as_ref(),
            Self::Liveness => c.liveness_probe.as_ref(),
            Self::Readiness => c.readiness_probe.as_ref(),
        }
    }

    pub(crate) fn result_mut(self, results: &mut ProbeResults) -> &mut Option<bool> {
        match self {
            Self::Startup => &mut results.startup,
            Self::Liveness => &mut results.liveness,
            Self::Readiness => &mut results.readiness,
        }
    }

    /// Returns whether the probe should be running. A failed startup or liveness probe stops,
    /// because its container is about to be killed.
    pub(crate) fn should_run(
        self,
        c: &Container,
        mut results: ProbeResults,
        terminating: bool,
    ) -> bool {
        let started = c.startup_probe.is_none() || results.startup == Some(true);
        let result = *self.result_mut(&mut results);
        self.of(c).is_some()
            && match self {
                Self::Startup => result.is_none() && !terminating,
                Self::Liveness => started && result != Some(false) && !terminating,
                Self::Readiness => started,
            }
    }
}

impl fmt::Display for ProbeType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// The schedule and recent results of one probe of one container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProbeWorker {
    /// The time of the next run.
    pub(crate) next: MonotonicTime,
    /// The last result, and the number of consecutive runs that returned it.
    streak: (bool, u32),
}

impl ProbeWorker {
    /// Schedules the first run for when the container's `age` reaches the initial delay.
    pub(crate) fn new(probe: &Probe, now: MonotonicTime, age: Duration) -> Self {
        Self {
            next: now + seconds(probe.initial_delay_seconds, 0).saturating_sub(age),
            streak: (false, 0),
        }
    }

    /// Records the result of the run that began at `started`, and schedules the next. Returns the
    /// result once it has reached the success or failure threshold.
    pub(crate) fn record_result(
        &mut self,
        probe: &Probe,
        ok: bool,
        started: MonotonicTime,
    ) -> Option<bool> {
        self.next = started + seconds(probe.period_seconds, 10).max(Duration::from_secs(1));
        self.streak = match self.streak {
            (same, n) if same == ok => (ok, n.saturating_add(1)),
            _ => (ok, 1),
        };
        let threshold = if ok {
            probe.success_threshold.unwrap_or(1)
        } else {
            probe.failure_threshold.unwrap_or(3)
        };
        (self.streak.1 >= threshold.max(1) as u32).then_some(ok)
    }

    /// Schedules the next run after one that had no result.
    pub(crate) fn skip(&mut self, probe: &Probe, started: MonotonicTime) {
        self.next = started + seconds(probe.period_seconds, 10).max(Duration::from_secs(1));
    }
}

pub(crate) fn seconds(value: Option<i32>, default: u64) -> Duration {
    Duration::from_secs(value.map_or(default, |v| v.max(0) as u64))
}
