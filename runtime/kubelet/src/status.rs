//! A pod's status, as Kubernetes computes it from what its containers do.

mod conditions;
mod containers;
mod patch;
mod phase;

pub use conditions::with_transitions;
pub(crate) use patch::{has_status, status_patch};

use crate::{
    actions::{Actions, Memory, Waiting},
    members::{Role, members},
    qos::qos_class,
};
use k8s_openapi::{
    api::core::v1::{HostIP, Pod, PodIP, PodStatus},
    apimachinery::pkg::apis::meta::v1::Time,
    jiff::Timestamp,
};
use luthier_env::Wall;
use luthier_runtime::{PodView, SandboxNetwork};
use std::net::IpAddr;

/// The conditions of a resize, which are removed once it is over.
pub(crate) const RESIZE_PENDING: &str = "PodResizePending";
pub(crate) const RESIZE_IN_PROGRESS: &str = "PodResizeInProgress";

/// What a status tells beside the pod and its containers.
#[derive(Clone, Debug, Default)]
pub struct Surroundings {
    /// How ids of the runtime begin, such as `process`.
    pub runtime: String,
    /// The node's addresses, main one first.
    pub host_ips: Vec<IpAddr>,
    /// The pod's own addresses; those of the host for a pod on its network.
    pub pod_ips: Vec<IpAddr>,
    /// Why the agent itself ended the pod, if it did: its phase is `Failed` then.
    pub verdict: Option<Waiting>,
    /// All is over: what did not run will not, and the phase is a terminal one.
    pub ended: bool,
}

/// Computes the status. Conditions that others own are left out: they stay in the API as they are.
pub fn pod_status(
    pod: &Pod,
    view: &PodView,
    memory: &Memory,
    actions: &Actions,
    around: &Surroundings,
    now: Wall,
) -> PodStatus {
    let old = pod.status.clone().unwrap_or_default();
    let describe = containers::Describe {
        pod,
        view,
        memory,
        actions,
        around,
    };
    let of = |roles: &[Role]| -> Option<Vec<_>> {
        let all = members(pod).into_iter().filter(|m| roles.contains(&m.role));
        let all: Vec<_> = all.map(|m| describe.container(&m)).collect();
        (!all.is_empty()).then_some(all)
    };
    let mut status = PodStatus {
        container_statuses: of(&[Role::Main]),
        init_container_statuses: of(&[Role::Init, Role::Sidecar]),
        ephemeral_container_statuses: of(&[Role::Ephemeral]),
        observed_generation: pod.metadata.generation,
        qos_class: Some(
            old.qos_class
                .clone()
                .unwrap_or_else(|| qos_class(pod).into()),
        ),
        start_time: old.start_time.clone().or_else(|| Some(time(now))),
        host_ip: around.host_ips.first().map(ToString::to_string),
        host_ips: some(one_per_family(&around.host_ips).map(|ip| HostIP { ip })),
        pod_ip: around.pod_ips.first().map(ToString::to_string),
        pod_ips: some(one_per_family(&around.pod_ips).map(|ip| PodIP { ip })),
        resources: pod.spec.as_ref().and_then(|s| s.resources.clone()),
        ..PodStatus::default()
    };
    let phase = phase::phase(pod, &status, actions, around);
    let keeps = old.phase.as_deref() == Some(phase);
    status.phase = Some(phase.into());
    (status.reason, status.message) = match &around.verdict {
        Some(v) => (Some(v.reason.clone()), Some(v.message.clone())),
        None if keeps => (old.reason, old.message),
        None => (None, None),
    };
    let sandbox = view.sandbox().is_some_and(|s| {
        s.ready && (s.network == SandboxNetwork::Host || !around.pod_ips.is_empty())
    });
    status.conditions = Some(conditions::conditions(pod, &status, sandbox));
    status
}

/// Returns the status of a pod that ended before anything of it was reported or started.
pub(crate) fn unstarted_status(pod: &Pod, verdict: Option<Waiting>, now: Wall) -> PodStatus {
    let mut status = pod.status.clone().unwrap_or_default();
    if let Some(Waiting { reason, message }) = verdict {
        status.phase = Some("Failed".to_owned());
        (status.reason, status.message) = (Some(reason), Some(message));
        status.start_time.get_or_insert_with(|| time(now));
        status.observed_generation = pod.metadata.generation;
    }
    status
}

/// Reports `recursiveReadOnly: IfPossible` as enabled for the containers whose image `is_possible`.
pub(crate) fn with_recursive_read_only(
    pod: &Pod,
    status: &mut PodStatus,
    is_possible: impl Fn(&str) -> bool,
) {
    for member in members(pod) {
        let c = &member.container;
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

/// The API accepts one address of each family.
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

/// Wall time as objects have it: whole seconds.
pub(crate) fn time(at: Wall) -> Time {
    let seconds = i64::try_from(at.0 / 1_000_000_000).unwrap_or(i64::MAX);
    Time(Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX))
}

#[cfg(test)]
mod table;
