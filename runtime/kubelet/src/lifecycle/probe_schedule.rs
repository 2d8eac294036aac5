//! The types of probes, and the schedule and result of each.
//!
//! Kubernetes' ticker begins with the pod, so a container's first run falls anywhere within one
//! period. Here the *regular runs* begin at the end of that period, and only their failures count.
//! A container that waits to be started or ready also gets *extra tries*, from the beginning of
//! that period. So a starting container fails no sooner than at any phase of the ticker, and passes
//! at most one try later than at the best. Tries never overlap: they would queue up in a slow
//! server, and make it fail a probe that it passes in Kubernetes.
//!
//! A request that has timed out may still occupy the server, so none follows it within a period.
//! Instead one request is [left open](ProbeWorker::wants_open_request), whose response shows that a
//! try is worthwhile again.
//!
//! Extra tries would defeat `successThreshold`, so they end with the first success. Further
//! successes are a period apart, but for the runs that Kubernetes' syncs of the pod would add.
//!
//! Source: `pkg/kubelet/prober/worker.go` and `prober_manager.go`.

#[cfg(test)]
mod tests;

use crate::{
    lifecycle::{
        actions::{PodActions, ProbeResults},
        history::History,
    },
    spec::containers::{ContainerRole, pod_containers},
};
use k8s_openapi::api::core::v1::{Container, Pod, Probe};
use luthier_env::{MonotonicTime, WallTime};
use luthier_runtime::ContainerId;
use std::{fmt, ops::Range, time::Duration};

/// The time that Kubernetes can take to see a container run.
const RELIST_PERIOD: Duration = Duration::from_secs(1);
/// The time after a container's start within which Kubernetes syncs its pod twice. Each sync runs
/// the readiness probe of an unready container.
const FIRST_SYNCS_PERIOD: Duration = Duration::from_secs(3);
/// The shortest interval of Kubernetes' periodic syncs.
const RESYNC_PERIOD: Duration = Duration::from_secs(60);
/// The shortest period of a probe.
const MIN_PERIOD: Duration = Duration::from_secs(1);
/// The time after the initial delay in which extra tries are frequent, and their pauses.
const EAGER_PERIOD: Duration = Duration::from_secs(60);
const MIN_EAGER_PAUSE: Duration = Duration::from_millis(100);
const MAX_EAGER_PAUSE: Duration = Duration::from_millis(250);
/// The pause between later tries.
const STEADY_PAUSE: Duration = Duration::from_secs(1);
/// The pause as a multiple of a command's duration. It bounds the load from those that are costly.
const EAGER_PAUSE_FACTOR: u32 = 5;
const STEADY_PAUSE_FACTOR: u32 = 20;

/// Returns the probes that should be running (`doProbe` in pkg/kubelet/prober/worker.go).
pub(super) fn due(
    pod: &Pod,
    history: &History,
    actions: &PodActions,
    post_start: Option<&ContainerId>,
) -> Vec<(ContainerId, ProbeType)> {
    let is_launching = is_launching(pod, history, actions, post_start);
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
        let is_spared = is_stopping || (is_launching && spec.role == ContainerRole::Main);
        for probe_type in ProbeType::ALL {
            if probe_type.should_run(&spec.container, results.unwrap_or_default(), is_spared) {
                due.push((running.id.clone(), probe_type));
            }
        }
    }
    due
}

/// Returns whether the first start of a main container is under way, with its pull and its hook.
///
/// Kubernetes starts all of them in one sync, and its probes see none before that has ended. So a
/// container does not fail while it waits for a later one.
fn is_launching(
    pod: &Pod,
    history: &History,
    actions: &PodActions,
    post_start: Option<&ContainerId>,
) -> bool {
    let hooked = post_start.and_then(|id| history.view.by_id(id));
    let starts = actions
        .start
        .iter()
        .map(|start| (&start.name, start.attempt));
    starts
        .chain(hooked.map(|c| (&c.name, c.attempt)))
        .any(|(name, attempt)| {
            let mut mains = pod.spec.iter().flat_map(|spec| &spec.containers);
            attempt == 0
                && !history.results.failures.contains_key(name)
                && mains.any(|c| c.name == *name)
        })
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

    /// Returns whether the probe has no further run after this result. A startup or liveness probe
    /// that has failed has none, because its container is about to be killed.
    pub(crate) fn is_final(self, result: Option<bool>) -> bool {
        match self {
            Self::Startup => result.is_some(),
            Self::Liveness => result == Some(false),
            Self::Readiness => false,
        }
    }

    /// Returns whether the probe should be running. Only a readiness probe runs while the container
    /// `is_spared`.
    pub(crate) fn should_run(
        self,
        c: &Container,
        mut results: ProbeResults,
        is_spared: bool,
    ) -> bool {
        let started = c.startup_probe.is_none() || results.startup == Some(true);
        let result = *self.result_mut(&mut results);
        self.of(c).is_some()
            && !self.is_final(result)
            && match self {
                Self::Startup => !is_spared,
                Self::Liveness => started && !is_spared,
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
    /// The latest end of Kubernetes' first syncs after the container has started.
    first_syncs_end: MonotonicTime,
    /// The time from which one extra try reports its failure, as those syncs would.
    first_report: Option<MonotonicTime>,
    /// Whether the container waits for a success, and so gets extra tries.
    is_waiting: bool,
    /// The times of the next runs towards `successThreshold`: by the period, and for a sync.
    next_tick: MonotonicTime,
    next_sync: MonotonicTime,
    /// The start and the end of the last run that has failed.
    last_failure: Option<Range<MonotonicTime>>,
    /// The number of consecutive requests that have timed out.
    timeouts: u32,
    /// The numbers of consecutive results that count. One of them is zero.
    successes: i32,
    failures: i32,
}

/// The time for which a container has run.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Age {
    exact: Duration,
    /// The age by `startedAt`, which has whole seconds. Kubernetes' initial delay counts from that.
    reported: Duration,
}

impl Age {
    pub(crate) fn new(started: WallTime, now: WallTime) -> Self {
        let started = Duration::from_nanos(started.0);
        let now = Duration::from_nanos(now.0);
        Self {
            exact: now.saturating_sub(started),
            reported: now.saturating_sub(Duration::from_secs(started.as_secs())),
        }
    }
}

impl ProbeWorker {
    /// Schedules a probe of a container of this `age`, whose startup probe is `startup`.
    pub(crate) fn new(
        probe_type: ProbeType,
        probe: &Probe,
        startup: Option<&Probe>,
        now: MonotonicTime,
        age: Age,
    ) -> Self {
        let delay = seconds(probe.initial_delay_seconds, 0);
        let allowed = now + delay.saturating_sub(age.reported);

        // Without extra tries, the startup probe might have passed only at its next run.
        let head_start = startup.map_or(Duration::ZERO, |startup| {
            period(startup).max(timeout(startup))
        });
        let unseen = match probe_type {
            ProbeType::Liveness => RELIST_PERIOD + head_start,
            ProbeType::Startup | ProbeType::Readiness => RELIST_PERIOD,
        };
        let regular = now + delay.saturating_sub(age.exact).max(unseen) + period(probe);

        let is_waiting = probe_type != ProbeType::Liveness;
        let is_run_by_syncs = probe_type == ProbeType::Readiness && allowed <= now + RELIST_PERIOD;
        Self {
            next: if is_waiting { allowed } else { regular },
            regular,
            created: now,
            allowed,
            first_syncs_end: now + head_start + FIRST_SYNCS_PERIOD,
            first_report: is_run_by_syncs.then(|| now + RELIST_PERIOD),
            is_waiting,
            next_tick: regular,
            next_sync: regular,
            last_failure: None,
            timeouts: 0,
            successes: 0,
            failures: 0,
        }
    }

    /// Returns whether the probe may run before its time.
    pub(crate) fn accepts_try(&self, now: MonotonicTime) -> bool {
        self.is_waiting && now >= self.allowed
    }

    /// Returns whether the container waits for a server whose last request has timed out.
    pub(crate) fn is_unresponsive(&self) -> bool {
        self.is_waiting && self.timeouts > 0
    }

    /// Returns whether to send a request without a time limit now, and to try again at its response.
    ///
    /// That is so once after the server has stopped responding. One that listens before it accepts
    /// is then Ready at once, and one that is only slow gets two more requests than in Kubernetes.
    pub(crate) fn wants_open_request(&self) -> bool {
        self.is_waiting && self.timeouts == 1
    }

    /// Returns whether a failure of the run that began at `started` causes an event.
    pub(crate) fn is_reported(&self, started: MonotonicTime) -> bool {
        self.is_regular(started) || self.first_report.is_some_and(|from| started >= from)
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
        self.first_report.take_if(|from| started >= *from);
        let is_regular = self.is_regular(started);
        if is_regular || result == Some(true) {
            self.regular = self.regular.max(started + period(probe));
        }

        if result == Some(false) {
            self.last_failure = Some(started..ended);
        }
        let has_timed_out =
            result == Some(false) && probe.exec.is_none() && ended - started >= timeout(probe);
        self.timeouts = if has_timed_out {
            self.timeouts.saturating_add(1)
        } else {
            0
        };

        let was_waiting = self.is_waiting;
        let verdict = result.filter(|has_passed| self.count(probe, *has_passed, is_regular));
        if let Some(has_passed) = verdict {
            self.is_waiting = !has_passed;
        }
        if !was_waiting {
            // The timeouts that made the container unready have had no open request.
            self.timeouts = self.timeouts.min(1);
        }

        self.next = if !self.is_waiting {
            self.regular
        } else if !was_waiting {
            // The sync that reports a container as unready probes it again.
            ended + MIN_EAGER_PAUSE
        } else if has_timed_out {
            self.regular.min(started + period(probe))
        } else if self.successes == 0 {
            self.regular.min(ended + self.pause(probe, started, ended))
        } else {
            if result.is_some() && self.successes == 1 {
                self.begin_confirmation(probe, started);
            } else if started >= self.next_tick {
                self.next_tick = started + period(probe);
            } else {
                self.next_sync = self.resync_after(started);
            }
            self.next_tick.min(self.next_sync)
        };
        verdict
    }

    /// Schedules the runs after the first of several successes, which began at `started`.
    fn begin_confirmation(&mut self, probe: &Probe, started: MonotonicTime) {
        let failure = self.last_failure.take().unwrap_or(started..started);

        // A run that outlasts the period leaves Kubernetes a tick, on which the next follows early.
        let has_overrun = failure.end - failure.start > period(probe);
        self.next_tick = started
            + if has_overrun {
                MIN_PERIOD
            } else {
                period(probe)
            };

        // Kubernetes may have had its first success as soon as the last failure began, and counts
        // the runs of all syncs since.
        let soon = started + MIN_EAGER_PAUSE;
        self.next_sync = if failure.start < self.first_syncs_end {
            soon
        } else {
            self.resync_after(failure.start).max(soon)
        };
    }

    /// Returns the earliest time of Kubernetes' next periodic sync.
    fn resync_after(&self, time: MonotonicTime) -> MonotonicTime {
        let syncs = (time - self.created).as_secs() / RESYNC_PERIOD.as_secs();
        self.created + RESYNC_PERIOD * (syncs as u32 + 1)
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

    /// Returns the pause between a run that has failed and an extra try.
    fn pause(&self, probe: &Probe, started: MonotonicTime, ended: MonotonicTime) -> Duration {
        // A command takes CPU time from the container that it waits for. A request that is slow
        // only waits.
        let cost = if probe.exec.is_some() {
            ended - started
        } else {
            Duration::ZERO
        };

        if started - self.allowed < EAGER_PERIOD {
            let waited = ended - self.allowed;
            let shortest = (waited / 4).clamp(MIN_EAGER_PAUSE, MAX_EAGER_PAUSE);
            (cost * EAGER_PAUSE_FACTOR).clamp(shortest, STEADY_PAUSE)
        } else {
            (cost * STEADY_PAUSE_FACTOR).clamp(STEADY_PAUSE, RESYNC_PERIOD)
        }
    }
}

fn period(probe: &Probe) -> Duration {
    seconds(probe.period_seconds, 10).max(MIN_PERIOD)
}

pub(crate) fn timeout(probe: &Probe) -> Duration {
    seconds(probe.timeout_seconds, 1).max(Duration::from_secs(1))
}

fn seconds(value: Option<i32>, default: u64) -> Duration {
    Duration::from_secs(value.map_or(default, |v| v.max(0) as u64))
}
