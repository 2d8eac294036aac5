//! Computes a pod's API status from its runtime status, as Kubernetes does.
//!
//! Sources: `generateAPIPodStatus` in `pkg/kubelet/kubelet_pods.go` and
//! `pkg/kubelet/status/generate.go`.

mod conditions;
mod containers;
mod patch;
mod phase;
mod unstarted;

pub use conditions::set_transition_times;
pub(crate) use patch::{has_status, status_patch};

use crate::{
    lifecycle::{
        Input,
        actions::{PodActions, PodSyncState, StatusReason},
        history::History,
        record::PodRecord,
    },
    spec::containers::{ContainerRole, pod_containers},
};
use k8s_openapi::{
    api::core::v1::{HostIP, Pod, PodCondition, PodIP, PodStatus},
    apimachinery::pkg::apis::meta::v1::Time,
    jiff::Timestamp,
};
use luthier_env::WallTime;
use luthier_kube::rules::qos_class;
use luthier_runtime::{PodStatus as RuntimePodStatus, SandboxNetwork};
use std::net::IpAddr;

/// The conditions of a resize, which are removed once it is over.
pub(crate) const RESIZE_PENDING: &str = "PodResizePending";
pub(crate) const RESIZE_IN_PROGRESS: &str = "PodResizeInProgress";

/// The condition of a pod with a `RestartAllContainers` rule.
pub(crate) const RESTARTING_ALL: &str = "AllContainersRestarting";

/// The inputs to [`pod_status`] besides the pod and its containers.
#[derive(Clone, Debug, Default)]
pub struct StatusContext {
    /// The runtime's name, such as `process`, which prefixes container IDs.
    pub runtime: String,
    /// The node's addresses, primary first.
    pub host_ips: Vec<IpAddr>,
    /// The pod's addresses. A pod on the host network has the node's.
    pub pod_ips: Vec<IpAddr>,
    /// The reason for which the kubelet failed the pod, if it did. The phase is then `Failed`,
    /// once no container runs.
    #[doc(alias = "failure_reason")]
    pub verdict: Option<StatusReason>,
    /// Whether the pod has terminated: no container will start, and the phase is terminal.
    #[doc(alias = "terminated")]
    pub ended: bool,
}

/// Computes a pod's API status.
///
/// Conditions that other components own are omitted, so that a patch leaves them unchanged.
///
/// # Examples
/// ```
/// use luthier_env::WallTime;
/// use luthier_kubelet::{PodSyncState, StatusContext, compute_pod_actions, pod_status};
///
/// let pod = serde_json::json!({"spec": {"containers": [{"name": "web", "image": "nginx"}]}});
/// let pod = serde_json::from_value(pod)?;
/// let (view, state) = (luthier_runtime::PodStatus::new("uid"), PodSyncState::default());
/// let actions = compute_pod_actions(&pod, &view, &state, WallTime(0));
/// let context = StatusContext::default();
/// let status = pod_status(&pod, &view, &state, &actions, &context, WallTime(0));
/// assert_eq!(status.phase.as_deref(), Some("Pending"));
/// # Ok::<(), serde_json::Error>(())
/// ```
pub fn pod_status(
    pod: &Pod,
    view: &RuntimePodStatus,
    sync_state: &PodSyncState,
    actions: &PodActions,
    context: &StatusContext,
    now: WallTime,
) -> PodStatus {
    let history = History::new(
        PodRecord::default(),
        &Input::new(pod, view, sync_state, now),
    );
    from_history(pod, &history, actions, context, now)
}

/// Computes a pod's API status (`generateAPIPodStatus` in pkg/kubelet/kubelet_pods.go).
pub(super) fn from_history(
    pod: &Pod,
    history: &History,
    actions: &PodActions,
    context: &StatusContext,
    now: WallTime,
) -> PodStatus {
    let view = &history.view;
    let start_time = history.record.start_time.map_or(now, WallTime);
    let none = PodStatus::default();
    let old = pod.status.as_ref().unwrap_or(&none);
    let builder = containers::StatusBuilder {
        pod,
        history,
        actions,
        context,
    };
    let specs = pod_containers(pod);
    let of = |roles: &[ContainerRole]| -> Option<Vec<_>> {
        let wanted = specs.iter().filter(|m| roles.contains(&m.role));
        // A status is large, and `collect` would make room for four.
        let mut all = Vec::with_capacity(wanted.clone().count());
        for spec in wanted {
            all.push(builder.container(spec));
        }

        // Only init containers keep the order of the spec (`normalizeStatus` in
        // pkg/kubelet/status/status_manager.go).
        if !roles.contains(&ContainerRole::Init) {
            all.sort_by(|a, b| a.name.cmp(&b.name));
        }
        (!all.is_empty()).then_some(all)
    };
    let mut status = PodStatus {
        container_statuses: of(&[ContainerRole::Main]),
        init_container_statuses: of(&[ContainerRole::Init, ContainerRole::Sidecar]),
        ephemeral_container_statuses: of(&[ContainerRole::Ephemeral]),
        observed_generation: pod.metadata.generation,
        qos_class: Some(
            old.qos_class
                .clone()
                .unwrap_or_else(|| qos_class(pod).name().into()),
        ),
        start_time: old.start_time.clone().or_else(|| Some(time(start_time))),
        host_ip: context.host_ips.first().map(ToString::to_string),
        host_ips: some(one_per_family(&context.host_ips).map(|ip| HostIP { ip })),
        pod_ip: context.pod_ips.first().map(ToString::to_string),
        pod_ips: some(one_per_family(&context.pod_ips).map(|ip| PodIP { ip })),
        resources: pod.spec.as_ref().and_then(|s| s.resources.clone()),
        ..PodStatus::default()
    };
    if context.ended {
        unstarted::fail_due_containers(pod, &history.record, actions, &mut status);
    }

    let phase = phase::phase(pod, &status, actions, context);
    let keeps = old.phase.as_deref() == Some(phase);
    status.phase = Some(phase.into());
    (status.reason, status.message) = match &context.verdict {
        Some(v) if phase == "Failed" => (Some(v.reason.clone()), Some(v.message.clone())),
        _ if keeps => (old.reason.clone(), old.message.clone()),
        _ => (None, None),
    };

    let sandbox = view.sandbox().is_some_and(|s| {
        s.ready && (s.network == SandboxNetwork::Host || !context.pod_ips.is_empty())
    });
    status.conditions = Some(conditions::conditions(pod, &status, sandbox, history));
    status
}

/// Returns the status of a pod that terminated before any container was started or reported.
pub(crate) fn unstarted_status(
    pod: &Pod,
    verdict: Option<StatusReason>,
    now: WallTime,
) -> PodStatus {
    let mut status = pod.status.clone().unwrap_or_default();
    if let Some(StatusReason { reason, message }) = verdict {
        status.phase = Some("Failed".to_owned());
        (status.reason, status.message) = (Some(reason), Some(message));
        status.start_time.get_or_insert_with(|| time(now));
        status.observed_generation = pod.metadata.generation;
    }
    status
}

/// Adds the condition which shows that the kubelet stopped the pod through no fault of the pod's.
pub(crate) fn with_disruption(pod: &Pod, status: &mut PodStatus, message: String) {
    let conditions = status.conditions.get_or_insert_default();
    conditions.retain(|condition| condition.type_ != "DisruptionTarget");
    conditions.push(PodCondition {
        type_: "DisruptionTarget".to_owned(),
        status: "True".to_owned(),
        reason: Some("TerminationByKubelet".to_owned()),
        message: Some(message),
        observed_generation: pod.metadata.generation,
        ..PodCondition::default()
    });
}

/// Reports `recursiveReadOnly: IfPossible` as enabled for the containers whose image `is_possible`.
pub(crate) fn with_recursive_read_only(
    pod: &Pod,
    status: &mut PodStatus,
    is_possible: impl Fn(&str) -> bool,
) {
    for pod_container in &pod_containers(pod) {
        let c = &pod_container.container;
        for (index, mount) in c.volume_mounts.iter().flatten().enumerate() {
            if mount.recursive_read_only.as_deref() != Some("IfPossible")
                || !is_possible(c.image.as_deref().unwrap_or_default())
            {
                continue;
            }
            let lists = [
                &mut status.container_statuses,
                &mut status.init_container_statuses,
                &mut status.ephemeral_container_statuses,
            ];
            let own = lists
                .into_iter()
                .flatten()
                .flatten()
                .find(|s| s.name == c.name);
            if let Some(mount) = own.and_then(|s| s.volume_mounts.as_mut()?.get_mut(index)) {
                mount.recursive_read_only = Some("Enabled".to_owned());
            }
        }
    }
}

/// Returns the first address of each IP family, since the API accepts only one of each.
fn one_per_family(all: &[IpAddr]) -> impl Iterator<Item = String> {
    let first = all.first();
    let other = all
        .iter()
        .find(|ip| first.is_some_and(|first| first.is_ipv4() != ip.is_ipv4()));
    first.into_iter().chain(other).map(ToString::to_string)
}

fn some<T>(all: impl Iterator<Item = T>) -> Option<Vec<T>> {
    let all: Vec<T> = all.collect();
    (!all.is_empty()).then_some(all)
}

/// Converts a wall-clock time to an API timestamp, which has whole seconds.
pub(crate) fn time(at: WallTime) -> Time {
    let seconds = i64::try_from(at.0 / 1_000_000_000).unwrap_or(i64::MAX);
    Time(Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX))
}

#[cfg(test)]
mod tests;
