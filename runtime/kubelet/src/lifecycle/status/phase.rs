//! Computes the pod phase.

use super::StatusContext;
use crate::lifecycle::actions::PodActions;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};

/// Returns the pod's phase. A terminal phase never changes, and sidecars are ignored.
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
    if context.verdict.is_some() {
        return "Failed";
    }
    if actions.finished || context.ended {
        // The sandbox and sidecars may still be stopping. Only main containers keep the pod
        // Running.
        let runs = |s: &ContainerStatus| s.state.as_ref().is_some_and(|s| s.running.is_some());
        return if mains.iter().any(runs) {
            "Running"
        } else if !mains.is_empty() && mains.iter().all(|s| code(s) == Some(0)) {
            "Succeeded"
        } else {
            "Failed"
        };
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
