//! The types of probes, and the schedule and result of each.
//!
//! Kubernetes' ticker begins with the pod, so a container's first run falls anywhere within one
//! period. Here the *regular runs* begin at the end of that period, and only their failures count.
//! A container that waits to be started or ready also gets *extra tries*, from the beginning of
//! that period. So a starting container fails no sooner than at any phase of the ticker, and within
//! [`EAGER_PERIOD`] passes at most one try later than at the best.
//!
//! Source: `pkg/kubelet/prober/worker.go` and `prober_manager.go`.

#[cfg(test)]
mod tests;

use crate::{
    lifecycle::{actions::ProbeResults, history::History},
    spec::containers::pod_containers,
};
use k8s_openapi::api::core::v1::{Container, Pod, Probe};
use luthier_env::MonotonicTime;
use luthier_runtime::ContainerId;
use std::{fmt, time::Duration};

/// The time that Kubernetes can take to see a container run, and the interval of the two syncs that
/// follow. Each of those runs the readiness probe of an unready container.
const RELIST_PERIOD: Duration = Duration::from_secs(1);
/// The time after the initial delay in which extra tries are frequent.
const EAGER_PERIOD: Duration = Duration::from_secs(60);
/// The pause between later extra tries: the shortest interval of Kubernetes' periodic syncs.
const RESYNC_PERIOD: Duration = Duration::from_secs(60);
/// The bounds of the pause between frequent tries. They are doubled for a command.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_millis(500);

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
    /// The time from which the next run is a regular one.
    regular: MonotonicTime,
    created: MonotonicTime,
    /// The end of the initial delay, or `created` if that is later.
    allowed: MonotonicTime,
    /// Whether the container waits for a success, and so gets extra tries.
    is_waiting: bool,
    /// The numbers of consecutive results that count. One of them is zero.
    successes: i32,
    failures: i32,
}

impl ProbeWorker {
    /// Schedules a probe of a container of this `age`, whose startup probe is `startup`.
    pub(crate) fn new(
        probe_type: ProbeType,
        probe: &Probe,
        startup: Option<&Probe>,
        now: MonotonicTime,
        age: Duration,
    ) -> Self {
        let allowed = now + seconds(probe.initial_delay_seconds, 0).saturating_sub(age);

        // Without extra tries, the startup probe might have passed only at its next run.
        let head_start = match startup {
            Some(startup) if probe_type == ProbeType::Liveness => {
                period(startup).max(seconds(startup.timeout_seconds, 1))
            }
            _ => Duration::ZERO,
        };
        let regular = allowed.max(now + RELIST_PERIOD + head_start) + period(probe);

        let is_waiting = probe_type != ProbeType::Liveness;
        Self {
            next: if is_waiting { allowed } else { regular },
            regular,
            created: now,
            allowed,
            is_waiting,
            successes: 0,
            failures: 0,
        }
    }

    /// Returns whether a failure of the run that began at `started` counts.
    pub(crate) fn is_regular(&self, started: MonotonicTime) -> bool {
        started >= self.regular
    }

    /// Records a run, which may have no result, and schedules the next. Returns the result once it
    /// has reached its threshold.
    pub(crate) fn record(
        &mut self,
        probe: &Probe,
        result: Option<bool>,
        started: MonotonicTime,
        ended: MonotonicTime,
    ) -> Option<bool> {
        let is_regular = self.is_regular(started);
        if is_regular || result == Some(true) {
            self.regular = self.regular.max(started + period(probe));
        }

        let was_waiting = self.is_waiting;
        let verdict = result.filter(|has_passed| self.count(probe, *has_passed, is_regular));
        if let Some(has_passed) = verdict {
            self.is_waiting = !has_passed;
        }

        self.next = if !self.is_waiting {
            self.regular
        } else if !was_waiting {
            // The sync that reports a container as unready probes it again.
            ended + MIN_PAUSE
        } else if self.successes == 0 {
            self.regular.min(ended + self.pause(probe, ended))
        } else if self.successes == 1 && started < self.created + 2 * RELIST_PERIOD {
            started + RELIST_PERIOD
        } else {
            // Frequent tries would defeat `successThreshold`.
            started + period(probe)
        };
        verdict
    }

    /// Counts a result, and returns whether it has reached its threshold.
    fn count(&mut self, probe: &Probe, has_passed: bool, is_regular: bool) -> bool {
        if has_passed {
            self.failures = 0;
            self.successes = self.successes.saturating_add(1);
            return self.successes >= probe.success_threshold.unwrap_or(1);
        }

        self.successes = 0;
        self.failures = self.failures.saturating_add(i32::from(is_regular));
        is_regular && self.failures >= probe.failure_threshold.unwrap_or(3)
    }

    /// Returns the pause before an extra try, which grows with the time that the container takes.
    fn pause(&self, probe: &Probe, now: MonotonicTime) -> Duration {
        let waited = now - self.allowed;
        if waited >= EAGER_PERIOD {
            return RESYNC_PERIOD;
        }
        let pause = (waited / 4).clamp(MIN_PAUSE, MAX_PAUSE);
        if probe.exec.is_some() {
            pause * 2
        } else {
            pause
        }
    }
}

fn period(probe: &Probe) -> Duration {
    seconds(probe.period_seconds, 10).max(Duration::from_secs(1))
}

pub(crate) fn seconds(value: Option<i32>, default: u64) -> Duration {
    Duration::from_secs(value.map_or(default, |v| v.max(0) as u64))
}
