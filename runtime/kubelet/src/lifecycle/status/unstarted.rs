//! The states of containers that had not started when their pod ended (`TerminatePod` in
//! pkg/kubelet/status/status_manager.go).
//!
//! A container whose turn had come counts as failed. One behind an unfinished init container keeps
//! waiting, so that the status shows no kill that did not happen.

use super::containers::unknown_exit;
use crate::{
    lifecycle::{
        actions::PodActions,
        record::{PodRecord, Successor},
    },
    spec::containers::{ContainerRole, pod_containers},
};
use k8s_openapi::api::core::v1::{ContainerState, ContainerStatus, Pod, PodStatus};

/// Marks the waiting containers of an ended pod as failed, where their turn had come.
pub(super) fn fail_due_containers(
    pod: &Pod,
    record: &PodRecord,
    actions: &PodActions,
    status: &mut PodStatus,
) {
    // The reported status counts too, because a state never goes back to waiting.
    let known = || pod.status.iter().chain([&*status]);
    let is_initialized = known().any(|status| has_initialized(pod, record, status));
    let reached_inits = known().filter_map(|status| {
        let inits = status.init_container_statuses.as_deref()?;
        inits.iter().rposition(has_left_waiting)
    });
    let due_inits = reached_inits.max().unwrap_or(0) + 1;

    let inits = status.init_container_statuses.iter_mut().flatten();
    let mains = status.container_statuses.iter_mut().flatten();
    for container in inits
        .take(due_inits)
        .chain(mains.filter(|_| is_initialized))
    {
        if is_waiting(container) && !actions.waiting.contains_key(container.name.as_str()) {
            container.state = unknown_exit("The pod ended before the container ran");
        }
    }
}

fn has_initialized(pod: &Pod, record: &PodRecord, status: &PodStatus) -> bool {
    let mut mains = status.container_statuses.iter().flatten();
    if mains.any(has_left_waiting) {
        return true;
    }

    let all = pod_containers(pod);
    let mut inits = all.iter();
    let Some(last) =
        inits.rfind(|c| matches!(c.role, ContainerRole::Init | ContainerRole::Sidecar))
    else {
        return true;
    };
    let mut statuses = status.init_container_statuses.iter().flatten();
    let Some(status) = statuses.find(|status| status.name == last.name()) else {
        return false;
    };

    if last.role == ContainerRole::Sidecar {
        // Kubernetes reads `started` in the last report, which depends on when that was written.
        record
            .runs
            .iter()
            .any(|run| run.name == last.name() && run.has_started(&last.container))
    } else {
        // Kubernetes reads the status from before the termination, so a stopped run does not count.
        // Nor does one that a restart of all containers discards.
        let newest = record.runs.iter().filter(|run| run.name == last.name());
        let newest = newest.max_by_key(|run| run.attempt);
        newest.is_none_or(|run| run.stop.is_none() && run.successor != Successor::RestartAll)
            && (exit_code(&status.state) == Some(0) || exit_code(&status.last_state) == Some(0))
    }
}

fn has_left_waiting(container: &ContainerStatus) -> bool {
    !is_waiting(container) || exit_code(&container.last_state).is_some()
}

fn is_waiting(container: &ContainerStatus) -> bool {
    let state = container.state.as_ref();
    state.is_some_and(|state| state.waiting.is_some())
}

fn exit_code(state: &Option<ContainerState>) -> Option<i32> {
    Some(state.as_ref()?.terminated.as_ref()?.exit_code)
}
