//! Computes the actions for a pod as a pure function of its spec and its runtime status
//! (Kubernetes: `computePodActions` in pkg/kubelet/kuberuntime).

use super::{
    Input,
    history::History,
    planner::plan,
    record::{PodRecord, Timer},
};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use luthier_env::WallTime;
use luthier_runtime::{ContainerId, ContainerStatus as RuntimeContainerStatus, PodStatus};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The in-memory state that the kubelet keeps for a pod between syncs.
///
/// It supplements the spec and the runtime status, and can be lost without harm.
#[derive(Clone, Debug, Default)]
pub struct PodSyncState {
    /// The probe results, by container ID.
    pub probes: BTreeMap<ContainerId, ProbeResults>,
    /// The last start failure of each container, by container name.
    pub failures: BTreeMap<String, StartFailure>,
    /// Containers that the kubelet killed in order to restart them, regardless of their exit code.
    pub replaced: BTreeSet<ContainerId>,
}

/// The current result of each probe of a container.
///
/// A result is `None` until the probe has reached its success or failure threshold.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct ProbeResults {
    /// Whether the startup probe succeeded.
    pub startup: Option<bool>,
    /// Whether the liveness probe is passing.
    pub liveness: Option<bool>,
    /// Whether the readiness probe is passing.
    pub readiness: Option<bool>,
}

/// A failed attempt to start a container, with its back-off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartFailure {
    /// The waiting reason during the first half of the back-off, such as `ErrImagePull`.
    pub first: StatusReason,
    /// The waiting reason during the second half of the back-off, such as `ImagePullBackOff`.
    pub then: StatusReason,
    /// The time of the failure.
    pub at: WallTime,
    /// The back-off before the next attempt.
    #[doc(alias = "back_off")]
    pub wait: Duration,
}

impl StartFailure {
    /// Returns the waiting reason to report at `now`.
    pub(super) fn current_reason(&self, now: WallTime) -> &StatusReason {
        if remaining(self.at, self.wait / 2, now).is_some() {
            &self.first
        } else {
            &self.then
        }
    }
}

/// A reason and message for a status: that of a waiting container, or of a failed pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatusReason {
    /// The machine-readable reason, in CamelCase.
    pub reason: String,
    /// The human-readable message.
    pub message: String,
}

impl StatusReason {
    /// Creates a value from a reason and a message.
    pub fn new(reason: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            message: message.into(),
        }
    }
}

/// The actions that one sync of a pod has to perform. Each is listed once and is idempotent.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodActions {
    /// The attempt number of a sandbox to create. Containers start in a later sync.
    pub sandbox: Option<u32>,
    /// The containers to stop while the pod keeps running.
    pub stop: Vec<ContainerToStop>,
    /// The containers to start, in order.
    pub start: Vec<ContainerToStart>,
    /// The exited containers to remove: those older than the previous attempt.
    pub remove: Vec<RuntimeContainerStatus>,
    /// The waiting reason of each container that is in back-off, by container name.
    pub waiting: BTreeMap<String, StatusReason>,
    /// Whether no container will run again. The remaining containers and the sandbox must be
    /// stopped.
    pub finished: bool,
    /// The delay after which to sync the pod again, even without an event.
    #[doc(alias = "requeue_after")]
    pub again: Option<Duration>,
}

/// A container to stop.
#[derive(Clone, Debug, PartialEq)]
pub struct ContainerToStop {
    /// The runtime's ID of the container.
    pub id: ContainerId,
    /// The container's name in the pod spec.
    pub name: String,
    /// The reason, which is reported in the `Killing` event.
    #[doc(alias = "reason")]
    pub why: StopReason,
    /// Whether the container is restarted afterwards.
    #[doc(alias = "restart")]
    pub replace: bool,
}

/// The reason for stopping a container while its pod keeps running.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// Its spec has changed: a new image, or a resize that requires a restart.
    Changed,
    /// Its liveness probe failed.
    Liveness,
    /// Its startup probe failed.
    Startup,
}

/// A container to start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerToStart {
    /// The container's name in the pod spec.
    pub name: String,
    /// The attempt number, from 0. It is reported as the restart count.
    pub attempt: u32,
    /// The back-off that applies after this attempt exits.
    pub back_off: Duration,
}

impl PodActions {
    /// Returns whether the named container starts now or after a back-off.
    pub fn will_start(&self, name: &str) -> bool {
        self.waiting.contains_key(name) || self.start.iter().any(|s| s.name == name)
    }

    pub(super) fn requeue_after(&mut self, duration: Duration) {
        self.again = Some(self.again.map_or(duration, |a| a.min(duration)));
    }
}

/// Computes the actions for a pod that is not being deleted.
///
/// Init containers run in order; the one after a sidecar starts once the sidecar has started. Main
/// containers start together. An exited container is restarted after its back-off if its restart
/// policy requires it. A missing or dead sandbox is recreated if a container still has to run, and
/// the init containers then run again.
///
/// A container that the pod's status shows and the runtime has lost counts as exited. A
/// `RestartAllContainers` rule counts as `Restart`: restarting the others needs the state that a
/// [`Kubelet`](crate::Kubelet) keeps.
///
/// # Examples
/// ```
/// use luthier_env::WallTime;
/// use luthier_kubelet::{PodSyncState, compute_pod_actions};
/// use luthier_runtime::{PodStatus, SandboxId, SandboxNetwork, SandboxStatus};
///
/// let pod = serde_json::json!({"spec": {"containers": [{"name": "web", "image": "nginx"}]}});
/// let pod = serde_json::from_value(pod)?;
/// let (state, now) = (PodSyncState::default(), WallTime(0));
///
/// // A new pod needs a sandbox first.
/// let mut status = PodStatus::new("uid");
/// assert_eq!(compute_pod_actions(&pod, &status, &state, now).sandbox, Some(0));
///
/// let id = SandboxId("sandbox".into());
/// status.sandboxes.push(SandboxStatus::new(id, 0, SandboxNetwork::Host, now));
/// assert_eq!(compute_pod_actions(&pod, &status, &state, now).start[0].name, "web");
/// # Ok::<(), serde_json::Error>(())
/// ```
pub fn compute_pod_actions(
    pod: &Pod,
    view: &PodStatus,
    sync_state: &PodSyncState,
    now: WallTime,
) -> PodActions {
    let input = Input::new(pod, view, sync_state, now);
    plan(&input, &History::new(PodRecord::default(), &input))
}

/// Returns the container's status as stored in the API.
pub(crate) fn api_status<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    let status = pod.status.as_ref()?;
    [
        &status.container_statuses,
        &status.init_container_statuses,
        &status.ephemeral_container_statuses,
    ]
    .into_iter()
    .flatten()
    .flatten()
    .find(|s| s.name == name)
}

/// Returns the remainder of `wait` since `from`. It never exceeds `wait`, even if the clock went
/// back.
pub(super) fn remaining(from: WallTime, wait: Duration, now: WallTime) -> Option<Duration> {
    Some(Timer::new(from, wait).left(now)).filter(|rest| !rest.is_zero())
}

/// Formats a pod as events do: `name_namespace(uid)`.
pub(crate) fn format_pod(pod: &Pod) -> String {
    let meta = &pod.metadata;
    format!(
        "{}_{}({})",
        meta.name.as_deref().unwrap_or_default(),
        meta.namespace.as_deref().unwrap_or_default(),
        meta.uid.as_deref().unwrap_or_default()
    )
}

#[cfg(test)]
mod tests;
