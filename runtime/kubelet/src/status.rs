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
        host_ips: some(
            around
                .host_ips
                .iter()
                .map(|ip| HostIP { ip: ip.to_string() }),
        ),
        pod_ip: around.pod_ips.first().map(ToString::to_string),
        pod_ips: some(around.pod_ips.iter().map(|ip| PodIP { ip: ip.to_string() })),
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
