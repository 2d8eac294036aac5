//! The schedule and the result of a probe.
//!
//! Kubernetes' ticker begins with the pod, so a container's first run falls anywhere within one
//! period. Here the *regular runs* begin at the end of that period, and only their failures count.
//! A container that waits to be started or ready also gets *extra tries*, from the beginning of
//! that period. So a starting container fails no sooner than at any phase of the ticker, and passes
//! at most one try later than at the best. Tries never overlap: they would queue up in a slow
//! server, and make it fail a probe that it passes in Kubernetes.
//!
//! A request that has timed out may still occupy the server, so none follows it within a period.
//! Instead one request is [left open](Schedule::wants_open_request), whose response shows that a
//! try is worthwhile again.
//!
//! Extra tries would defeat `successThreshold`, so they end with the first success. Further
//! successes are a period apart, but for the runs that Kubernetes' syncs of the pod would add.
//!
//! Source: `pkg/kubelet/prober/worker.go` and `prober_manager.go`.

#[cfg(test)]
mod tests;

use super::{ProbeType, Timing, settings::MIN_PERIOD};
use luthier_env::{MonotonicTime, WallTime};
use std::{ops::Range, time::Duration};

/// The time that Kubernetes can take to see a container run.
const RELIST_PERIOD: Duration = Duration::from_secs(1);
/// The time after a container's start within which Kubernetes syncs its pod twice. Each sync runs
/// the readiness probe of an unready container.
const FIRST_SYNCS_PERIOD: Duration = Duration::from_secs(3);
/// The shortest interval of Kubernetes' periodic syncs.
const RESYNC_PERIOD: Duration = Duration::from_secs(60);
/// The time after the initial delay in which extra tries are frequent, and their pauses.
const EAGER_PERIOD: Duration = Duration::from_secs(60);
const MIN_EAGER_PAUSE: Duration = Duration::from_millis(100);
const MAX_EAGER_PAUSE: Duration = Duration::from_millis(250);
/// The pause between later tries.
const STEADY_PAUSE: Duration = Duration::from_secs(1);
/// The pause as a multiple of a command's duration. It bounds the load from those that are costly.
const EAGER_PAUSE_FACTOR: u32 = 5;
const STEADY_PAUSE_FACTOR: u32 = 20;

/// The schedule and recent results of one probe of one container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Schedule {
    /// The time of the next run.
    pub(super) next: MonotonicTime,
    pub(super) is_command: bool,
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
    successes: u32,
    failures: u32,
}

/// The time for which a container has run.
#[derive(Copy, Clone, Debug)]
pub(super) struct Age {
    exact: Duration,
    /// The age by `startedAt`, which has whole seconds. Kubernetes' initial delay counts from that.
    reported: Duration,
}

impl Age {
    pub(super) fn new(started: WallTime, now: WallTime) -> Self {
        let started = Duration::from_nanos(started.0);
        let now = Duration::from_nanos(now.0);
        Self {
            exact: now.saturating_sub(started),
            reported: now.saturating_sub(Duration::from_secs(started.as_secs())),
        }
    }
}

impl Schedule {
    /// Schedules a probe of a container of this `age`, whose startup probe is `startup`.
    pub(super) fn new(
        probe_type: ProbeType,
        probe: &Timing,
        startup: Option<&Timing>,
        now: MonotonicTime,
        age: Age,
    ) -> Self {
        let delay = probe.bounded_delay();
        let allowed = now + delay.saturating_sub(age.reported);

        // Without extra tries, the startup probe might have passed only at its next run.
        let head_start = startup.map_or(Duration::ZERO, |startup| {
            startup.bounded_period().max(startup.bounded_timeout())
        });
        let unseen = match probe_type {
            ProbeType::Liveness => RELIST_PERIOD + head_start,
            ProbeType::Startup | ProbeType::Readiness => RELIST_PERIOD,
        };
        let regular = now + delay.saturating_sub(age.exact).max(unseen) + probe.bounded_period();

        let is_waiting = probe_type != ProbeType::Liveness;
        let is_run_by_syncs = probe_type == ProbeType::Readiness && allowed <= now + RELIST_PERIOD;
        Self {
            next: if is_waiting { allowed } else { regular },
            regular,
            is_command: false,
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
    pub(super) fn accepts_try(&self, now: MonotonicTime) -> bool {
        self.is_waiting && now >= self.allowed
    }

    /// Returns whether the container waits for a server whose last request has timed out.
    pub(super) fn is_unresponsive(&self) -> bool {
        self.is_waiting && self.timeouts > 0
    }

    /// Returns whether to send a request without a time limit now, and to try again at its response.
    ///
    /// That is so once after the server has stopped responding. One that listens before it accepts
    /// is then Ready at once, and one that is only slow gets two more requests than in Kubernetes.
    pub(super) fn wants_open_request(&self) -> bool {
        self.is_waiting && self.timeouts == 1
    }

    /// Returns whether a failure of the run that began at `started` causes an event.
    pub(super) fn is_reported(&self, started: MonotonicTime) -> bool {
        self.is_regular(started) || self.first_report.is_some_and(|from| started >= from)
    }

    /// Returns whether a failure of the run that began at `started` counts.
    pub(super) fn is_regular(&self, started: MonotonicTime) -> bool {
        started >= self.regular
    }

    /// Records a run, which may have no result, and schedules the next. Returns the result once it
    /// has reached its threshold.
    pub(super) fn record(
        &mut self,
        probe: &Timing,
        result: Option<bool>,
        started: MonotonicTime,
        ended: MonotonicTime,
    ) -> Option<bool> {
        self.first_report.take_if(|from| started >= *from);
        let is_regular = self.is_regular(started);
        if is_regular || result == Some(true) {
            self.regular = self.regular.max(started + probe.bounded_period());
        }

        if result == Some(false) {
            self.last_failure = Some(started..ended);
        }
        let has_timed_out =
            result == Some(false) && !self.is_command && ended - started >= probe.bounded_timeout();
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
            self.regular.min(started + probe.bounded_period())
        } else if self.successes == 0 {
            self.regular.min(ended + self.pause(started, ended))
        } else {
            if result.is_some() && self.successes == 1 {
                self.begin_confirmation(probe, started);
            } else if started >= self.next_tick {
                self.next_tick = started + probe.bounded_period();
            } else {
                self.next_sync = self.resync_after(started);
            }
            self.next_tick.min(self.next_sync)
        };
        verdict
    }

    /// Schedules the runs after the first of several successes, which began at `started`.
    fn begin_confirmation(&mut self, probe: &Timing, started: MonotonicTime) {
        let failure = self.last_failure.take().unwrap_or(started..started);

        // A run that outlasts the period leaves Kubernetes a tick, on which the next follows early.
        let has_overrun = failure.end - failure.start > probe.bounded_period();
        self.next_tick = started
            + if has_overrun {
                MIN_PERIOD
            } else {
                probe.bounded_period()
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
    fn count(&mut self, probe: &Timing, has_passed: bool, is_regular: bool) -> bool {
        if has_passed {
            self.failures = 0;
            self.successes = self.successes.saturating_add(1);
            return self.successes >= probe.success_threshold;
        }

        self.successes = 0;
        self.failures = self.failures.saturating_add(u32::from(is_regular));
        is_regular && self.failures >= probe.failure_threshold
    }

    /// Returns the pause between a run that has failed and an extra try.
    fn pause(&self, started: MonotonicTime, ended: MonotonicTime) -> Duration {
        // A command takes CPU time from the container that it waits for. A request that is slow
        // only waits.
        let cost = if self.is_command {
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
