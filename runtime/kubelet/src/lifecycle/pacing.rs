//! Decides when a worker postpones a sync, holds back a status, and rests.
//!
//! Kubernetes' worker sets up a pod, replaces a container or stops a sandbox within one sync, and
//! reports no state in between (`SyncPod` and `SyncTerminatingPod` in pkg/kubelet/kubelet.go). This
//! worker skips the same states. Any other status waits only behind a backlog of writes.
//!
//! # Guarantees
//! Each wait counts from its beginning, so no event extends it.

use super::{stage::Stage, status::RESTARTING_ALL, task::Task};
use crate::spec::is_terminal;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use luthier_env::MonotonicTime;
use std::time::Duration;

/// The time for which the steps of a pod's first setup are neither synced nor reported. Most pods
/// whose images are present run by then.
const MAX_SETUP_WAIT: Duration = Duration::from_secs(1);
/// The time for which a sync waits for a task that ends right after the change that it causes.
const MAX_BRIEF_TASK_WAIT: Duration = Duration::from_millis(200);
const MAX_STATUS_DELAY: Duration = Duration::from_secs(2);
/// The bounds of the interval at which a status that is held back checks whether the backlog is
/// gone. The interval grows, because a few writes that merely coincide are done within moments.
const MIN_BACKLOG_POLL_PERIOD: Duration = Duration::from_millis(50);
const MAX_BACKLOG_POLL_PERIOD: Duration = Duration::from_millis(500);

/// The difference between a pod and the version that was synced last.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Nothing,
    /// Neither the spec nor the deletion has changed, as after a status write.
    Echo,
    Other,
}

impl Change {
    pub(crate) fn between(old: &Pod, new: &Pod) -> Self {
        if std::ptr::eq(old, new) {
            Self::Nothing
        } else if old.metadata.resource_version != new.metadata.resource_version
            && old.metadata.generation == new.metadata.generation
            && old.metadata.deletion_timestamp == new.metadata.deletion_timestamp
        {
            Self::Echo
        } else {
            Self::Other
        }
    }
}

/// A status that differs from the reported one.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Report<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) status: &'a PodStatus,
    pub(crate) stage: &'a Stage,
    /// Whether a container that was stopped for a changed spec is about to start again.
    pub(crate) is_replacing: bool,
    /// Whether a device manager can still reject the pod. Kubernetes reports nothing before that.
    pub(crate) awaits_devices: bool,
    /// Whether the write would have to wait for its turn.
    pub(crate) has_backlog: bool,
}

/// The deadlines of one worker's waits.
#[derive(Debug, Default)]
pub(crate) struct Pacing {
    setup_until: Option<MonotonicTime>,
    /// The brief task that was started last, and the time until which syncs wait for it.
    awaited: Option<(Task, MonotonicTime)>,
    status_until: Option<MonotonicTime>,
}

impl Pacing {
    /// Records that the setup of a pod without a sandbox begins. Only the first counts.
    pub(crate) fn begin_setup(&mut self, now: MonotonicTime) {
        self.setup_until.get_or_insert(now + MAX_SETUP_WAIT);
    }

    /// Records that a sync has started a task.
    pub(crate) fn begin_task(&mut self, task: Task, now: MonotonicTime) {
        if matches!(task, Task::WriteStatus | Task::TearDown | Task::Remove) {
            self.awaited = Some((task, now + MAX_BRIEF_TASK_WAIT));
        }
    }

    /// Records that the API has the status, or is about to get it.
    pub(crate) fn end_status_delay(&mut self) {
        self.status_until = None;
    }

    /// Returns the time for which a sync can wait for a task, whose end starts one.
    pub(crate) fn postponement(
        &self,
        change: Change,
        is_running: impl Fn(&Task) -> bool,
        now: MonotonicTime,
    ) -> Option<Duration> {
        let setup = self.setup_left(now);
        if change == Change::Nothing && setup.is_some() && is_running(&Task::SetUp) {
            return setup;
        }

        // A slow API must hold up no container, so only the echo of a write waits for its end.
        let (task, until) = self.awaited.as_ref()?;
        let may_wait = *task != Task::WriteStatus || change == Change::Echo;
        left(*until, now).filter(|_| may_wait && is_running(task))
    }

    /// Returns the time after which to ask again, or `None` if the status is to be written now.
    pub(crate) fn status_delay(
        &mut self,
        report: Report<'_>,
        is_running: impl Fn(&Task) -> bool,
        now: MonotonicTime,
    ) -> Option<Duration> {
        let until = *self.status_until.get_or_insert(now + MAX_STATUS_DELAY);
        let limit = left(until, now).filter(|_| !report.stage.has_ended())?;

        let pod = report.pod;
        let is_deleted = pod.metadata.deletion_timestamp.is_some();
        if report.is_replacing || (is_deleted && is_running(&Task::TearDown)) {
            return Some(limit);
        }
        if changes_phase_or_readiness(pod, report.status) {
            return None;
        }

        let is_first = pod.status.iter().all(|old| old.start_time.is_none());
        let is_pending = report.status.phase.as_deref() == Some("Pending");
        if (!is_first || report.awaits_devices)
            && is_pending
            && is_running(&Task::SetUp)
            && let Some(setup) = self.setup_left(now)
        {
            return Some(setup.min(limit));
        }

        let waited = MAX_STATUS_DELAY.saturating_sub(limit);
        let poll = (waited * 4).clamp(MIN_BACKLOG_POLL_PERIOD, MAX_BACKLOG_POLL_PERIOD);
        report.has_backlog.then_some(poll.min(limit))
    }

    fn setup_left(&self, now: MonotonicTime) -> Option<Duration> {
        left(self.setup_until?, now)
    }
}

/// Returns whether a worker that has set no timer can let go of its pod until the next event.
pub(crate) fn may_rest(
    pod: &Pod,
    stage: &Stage,
    has_probes: bool,
    is_running: impl Fn(&Task) -> bool,
) -> bool {
    let is_steady = stage.is_settled() || (stage.is_live() && !is_terminal(pod) && !has_probes);
    let is_busy = [Task::SetUp, Task::Resize, Task::WriteStatus]
        .iter()
        .any(is_running);
    is_steady && !is_busy && pod.metadata.deletion_timestamp.is_none()
}

fn left(until: MonotonicTime, now: MonotonicTime) -> Option<Duration> {
    (now < until).then(|| until - now)
}

fn changes_phase_or_readiness(pod: &Pod, new: &PodStatus) -> bool {
    let old = pod.status.as_ref();
    let phase = old.and_then(|s| s.phase.as_deref()).unwrap_or("Pending");
    new.phase.as_deref() != Some(phase)
        || ["Ready", RESTARTING_ALL]
            .into_iter()
            .any(|type_| old.is_some_and(|old| is_true(old, type_)) != is_true(new, type_))
}

fn is_true(status: &PodStatus, type_: &str) -> bool {
    let mut conditions = status.conditions.iter().flatten();
    conditions.any(|c| c.type_ == type_ && c.status == "True")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_millis(millis))
    }

    /// Returns the millisecond at which a status is written, with a sync in each.
    fn write_time(phase: &str, has_backlog: bool) -> Option<u64> {
        let pod = Pod::default();
        let status = PodStatus {
            phase: Some(phase.to_owned()),
            ..Default::default()
        };
        let stage = Stage::Admitted;
        let report = Report {
            pod: &pod,
            status: &status,
            stage: &stage,
            is_replacing: false,
            awaits_devices: false,
            has_backlog,
        };
        let mut pacing = Pacing::default();
        (0..5000).find(|now| pacing.status_delay(report, |_| false, at(*now)).is_none())
    }

    #[test]
    fn only_a_minor_status_behind_a_backlog_waits_and_events_do_not_extend_that() {
        assert_eq!(write_time("Pending", false), Some(0));
        assert_eq!(write_time("Running", true), Some(0));
        assert_eq!(write_time("Pending", true), Some(2000));
    }

    #[test]
    fn repeated_setup_postpones_syncs_for_one_second_and_never_that_of_a_change() {
        let mut pacing = Pacing::default();
        for now in 0..2000 {
            pacing.begin_setup(at(now));
            let wait = |change| pacing.postponement(change, |_| true, at(now));
            assert_eq!(wait(Change::Nothing).is_some(), now < 1000);
            assert_eq!(wait(Change::Other), None);
        }
    }
}
