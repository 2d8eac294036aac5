//! The steps of a pod's life that involve its devices.

use super::{
    admit,
    worker::{Progress, TaskLink},
};
use crate::{
    agent::{Agent, device_manager::DeviceError, devices::DeviceManagers},
    spec::{containers::pod_container, is_terminal, rejection::Rejection, uid_of},
};
use k8s_openapi::api::core::v1::{Pod, PodStatus};

/// Prepares the devices of a pod that needs a sandbox. Returns false if the pod was rejected.
pub(super) async fn prepare(
    agent: &Agent,
    link: &TaskLink,
    pod: &Pod,
    has_containers: bool,
) -> Result<bool, DeviceError> {
    let devices = &agent.pods.config.devices;
    match devices.prepare(pod).await {
        Ok(()) => Ok(true),
        Err(error) if error.is_rejection => {
            let rejection = Rejection::new(error.reason, error.message);
            let rejected = admit::reject(&agent.env, &agent.events, &agent.tracker, pod, rejection);
            link.send(Progress::Rejected(rejected));
            agent.pods.request_sync(uid_of(pod));

            // The pod may stay Pending for minutes. Its teardown repeats a release that fails.
            if !has_containers {
                devices.release(uid_of(pod)).await?;
            }
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Adds the health of the pod's devices to `status`, and keeps its phase until they are released.
pub(super) fn report(devices: &DeviceManagers, pod: &Pod, status: &mut PodStatus) {
    if devices.is_empty() {
        return;
    }
    let is_held = devices.holds(uid_of(pod));
    let reported = pod.status.as_ref();

    for container in status.container_statuses.iter_mut().flatten() {
        container.allocated_resources_status = if is_held {
            let spec = pod_container(pod, &container.name);
            let health = spec.map(|spec| devices.health(pod, &spec.container));
            health.filter(|health| !health.is_empty())
        } else {
            // The last known health stays, since it may explain why the pod has failed.
            let mut earlier = reported
                .into_iter()
                .flat_map(|s| &s.container_statuses)
                .flatten();
            let earlier = earlier.find(|earlier| earlier.name == container.name);
            earlier.and_then(|earlier| earlier.allocated_resources_status.clone())
        };
    }

    // The control plane frees the claims and the requests of a terminal pod (`mergePodStatus` in
    // pkg/kubelet/status/status_manager.go).
    let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    if is_held && has_ended && !is_terminal(pod) {
        let phase = reported.and_then(|reported| reported.phase.clone());
        status.phase = phase.or_else(|| Some("Pending".to_owned()));
        status.reason = reported.and_then(|reported| reported.reason.clone());
        status.message = reported.and_then(|reported| reported.message.clone());
    }
}
