//! Computes the pod phase (`getPhase` in pkg/kubelet/kubelet_pods.go).

use super::StatusContext;
use crate::{
    lifecycle::actions::PodActions,
    spec::containers::{ContainerRole, permanent_containers},
};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};

/// Returns the pod's phase. A terminal phase never changes, and ignores sidecars' exit codes.
pub(super) fn phase(
    pod: &Pod,
    status: &PodStatus,
    actions: &PodActions,
    context: &StatusContext,
) -> &'static str {
    match pod.status.as_ref().and_then(|s| s.phase.as_deref()) {
        Some("Succeeded") => return "Succeeded",
        Some("Failed") => return "Failed",
        _ => {}
    }
    let mains = status.container_statuses.as_deref().unwrap_or_default();
    let code = |s: &ContainerStatus| {
        let ended = s.state.as_ref()?.terminated.as_ref();
        ended.map(|t| t.exit_code)
    };

    // A terminal phase waits for every container, sidecars too (`mergePodStatus` in
    // pkg/kubelet/status/status_manager.go).
    let inits = status
        .init_container_statuses
        .as_deref()
        .unwrap_or_default();
    let ephemeral = status.ephemeral_container_statuses.iter().flatten();
    let is_over = actions.finished || context.ended || context.verdict.is_some();
    if is_over && !mains.iter().chain(inits).chain(ephemeral).any(is_running) {
        let has_succeeded = context.verdict.is_none()
            && !mains.is_empty()
            && mains.iter().all(|s| code(s) == Some(0));
        return if has_succeeded { "Succeeded" } else { "Failed" };
    }

    // Init containers run again in a new sandbox, and after a restart of all containers.
    let mut with_roles = inits.iter().zip(permanent_containers(pod));
    if with_roles.any(|(status, (role, _))| role == ContainerRole::Init && is_running(status)) {
        return "Pending";
    }

    let ran = |s: &ContainerStatus| {
        let current = s.state.as_ref();
        current.is_some_and(|s| s.running.is_some() || s.terminated.is_some())
            || s.last_state
                .as_ref()
                .is_some_and(|s| s.terminated.is_some())
    };
    if !mains.is_empty() && mains.iter().all(ran) {
        "Running"
    } else {
        "Pending"
    }
}

fn is_running(status: &ContainerStatus) -> bool {
    status.state.as_ref().is_some_and(|s| s.running.is_some())
}
