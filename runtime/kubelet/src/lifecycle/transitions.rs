//! The transitions between the stages of a pod's life.

use super::{
    Input, Request,
    actions::PodActions,
    history::{History, nanoseconds},
    planner,
    record::{EndCause, Life, PodRecord, Successor, Termination, Timer},
    status::time,
};
use crate::spec::{
    containers::{ContainerRole, pod_containers},
    grace_period, is_terminal,
};
use luthier_env::WallTime;
use std::time::Duration;

/// The minimum duration of a restart of all containers. It has no back-off in Kubernetes, where
/// this period of polling the runtime is what keeps a failing pod from spinning.
const MIN_RESTART_ALL_PERIOD: Duration = Duration::from_secs(1);

/// The reason of a pod that has exceeded `activeDeadlineSeconds`.
pub(super) const DEADLINE_REASON: &str = "DeadlineExceeded";

/// Moves the pod to its next stage, and returns what has to start in that stage.
pub(super) fn advance(history: &mut History, input: &Input<'_>) -> PodActions {
    let deadline = active_deadline(&mut history.record, input);
    let cause = match history.record.life.clone() {
        Life::Active | Life::Restarting(_) => match requested_end(input) {
            Some(cause) => cause,
            None => {
                let mut actions = keep_running(history, input);
                let Some(cause) = natural_end(history, &actions, deadline, input.now) else {
                    if let Some(deadline) = deadline {
                        actions.requeue_after(deadline.left(input.now));
                    }
                    return actions;
                };
                cause
            }
        },
        // An eviction or a shutdown that cuts a deletion short is reported.
        Life::Terminating(EndCause::Deleted) => requested_end(input).unwrap_or(EndCause::Deleted),
        Life::Terminating(cause) | Life::Terminated(cause) => cause,
    };

    let is_quiet = !history.has_live_containers() && !input.is_working;
    let has_sandbox = input.is_attached || input.view.sandboxes.iter().any(|s| s.ready);
    let finished = is_quiet && cause == EndCause::Finished;
    history.record.life = if is_quiet && !has_sandbox {
        Life::Terminated(cause)
    } else {
        Life::Terminating(cause)
    };
    PodActions {
        finished,
        ..PodActions::default()
    }
}

/// Returns the cause of an end that comes from outside (`UpdatePod` in pkg/kubelet/pod_workers.go).
fn requested_end(input: &Input<'_>) -> Option<EndCause> {
    if is_terminal(input.pod) {
        return Some(EndCause::Finished);
    }
    match input.request {
        Some(Request::Fail(termination)) => Some(EndCause::Failed(termination.clone())),
        Some(Request::Remove) => Some(EndCause::Deleted),
        None => input
            .pod
            .metadata
            .deletion_timestamp
            .as_ref()
            .map(|_| EndCause::Deleted),
    }
}

/// Returns the cause of an end that follows from the pod's spec.
fn natural_end(
    history: &History,
    actions: &PodActions,
    deadline: Option<Timer>,
    now: WallTime,
) -> Option<EndCause> {
    // A pod that finished in time has met its deadline, even if no agent ran to see that.
    let exits = history
        .view
        .containers
        .iter()
        .filter_map(|c| c.state.exit());
    let last_exit = exits.map(|exit| exit.finished).max();
    let active_until = last_exit.filter(|_| actions.finished).unwrap_or(now);

    if deadline.is_some_and(|deadline| deadline.left(active_until).is_zero()) {
        let message = "Pod was active on the node longer than the specified deadline";
        return Some(EndCause::Failed(Termination::new(DEADLINE_REASON, message)));
    }
    actions.finished.then_some(EndCause::Finished)
}

/// Returns the timer of `activeDeadlineSeconds` (pkg/kubelet/active_deadline.go).
fn active_deadline(record: &mut PodRecord, input: &Input<'_>) -> Option<Timer> {
    let seconds = input.pod.spec.as_ref()?.active_deadline_seconds?;
    let reported = input
        .pod
        .status
        .as_ref()
        .and_then(|s| s.start_time.as_ref());
    let start = reported.map(nanoseconds).or(record.start_time);
    let start = start.unwrap_or_else(|| nanoseconds(&time(input.now)));
    record.start_time = Some(start);
    Some(Timer::new(WallTime(start), grace_period(seconds)))
}

/// Moves between `Active` and `Restarting`, and returns the actions of a pod that does not end.
fn keep_running(history: &mut History, input: &Input<'_>) -> PodActions {
    if history.record.life == Life::Active && must_restart_all(history, input) {
        history.record.life = Life::Restarting(Timer::new(input.now, MIN_RESTART_ALL_PERIOD));
    }

    if let Life::Restarting(timer) = &mut history.record.life {
        timer.follow_clock(input.now);
        let left = timer.left(input.now);
        if mark_for_restart(history, input) || input.is_working || !left.is_zero() {
            let again = Some(left).filter(|left| !left.is_zero());
            return PodActions {
                again,
                ..PodActions::default()
            };
        }
        history.record.life = Life::Active;
        history.void_restarted_runs();
    }
    planner::plan(input, history)
}

/// Returns whether an exit matches a `RestartAllContainers` rule (`ShouldAllContainersRestart` in
/// pkg/kubelet/container/helpers.go).
fn must_restart_all(history: &History, input: &Input<'_>) -> bool {
    pod_containers(input.pod).iter().any(|spec| {
        let newest = history.view.container(spec.name());
        let undecided = newest.filter(|c| history.successor(c) == Successor::ByPolicy);
        undecided
            .and_then(|c| c.state.exit())
            .is_some_and(|exit| spec.restarts_all(exit.code))
    })
}

/// Marks all but ephemeral containers for a restart. Returns whether one of them has yet to exit.
///
/// The runs become void in the next step, so that one status shows the exit that matched the rule.
fn mark_for_restart(history: &mut History, input: &Input<'_>) -> bool {
    let mut is_any_live = false;
    for spec in pod_containers(input.pod) {
        if spec.role != ContainerRole::Ephemeral
            && let Some(newest) = history.view.container(spec.name())
            && let Some(run) = history.record.run_mut(newest)
        {
            run.successor = Successor::RestartAll;
            is_any_live |= newest.state.exit().is_none();
        }
    }
    is_any_live
}
