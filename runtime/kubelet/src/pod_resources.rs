//! A pod's requests and limits, and the QoS class that follows from them.

use crate::{
    pod_containers::{ContainerRole, pod_containers},
    quantity::{ResourceList, milli, positive},
};
use k8s_openapi::{
    api::core::v1::{Container, Pod, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};

const QOS_RESOURCES: [&str; 2] = ["cpu", "memory"];

/// Returns `Guaranteed` if every container has CPU and memory limits equal to its requests,
/// `BestEffort` if none has requests or limits, and otherwise `Burstable`. Pod-level resources take
/// precedence over the containers'.
pub(crate) fn qos_class(pod: &Pod) -> &'static str {
    let pod_containers = pod_containers(pod);
    let has_resources = |r: &Option<&ResourceRequirements>| {
        QOS_RESOURCES.iter().any(|n| {
            positive(r.and_then(|r| r.requests.as_ref()), n)
                || positive(r.and_then(|r| r.limits.as_ref()), n)
        })
    };
    let is_guaranteed = |r: &Option<&ResourceRequirements>| {
        QOS_RESOURCES.iter().all(|n| {
            let limit = r.and_then(|r| r.limits.as_ref()?.get(*n));
            let request = r.and_then(|r| r.requests.as_ref()?.get(*n));
            limit.and_then(milli).is_some_and(|limit| {
                limit > 0 && request.is_none_or(|request| milli(request) == Some(limit))
            })
        })
    };
    let of_pod = pod.spec.as_ref().and_then(|s| s.resources.as_ref());
    let containers = pod_containers
        .iter()
        .filter(|m| m.role != ContainerRole::Ephemeral);
    let counted: Vec<_> = match has_resources(&of_pod) {
        true => vec![of_pod],
        false => containers.map(|m| m.container.resources.as_ref()).collect(),
    };
    if !counted.iter().any(has_resources) {
        "BestEffort"
    } else if counted.iter().all(is_guaranteed) {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

/// Returns the containers that can have resources: all but the ephemeral ones.
pub(crate) fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    let spec = pod.spec.iter();
    spec.flat_map(|s| s.init_containers.iter().flatten().chain(&s.containers))
}

pub(crate) fn limits(c: &Container) -> Option<&ResourceList> {
    c.resources.as_ref()?.limits.as_ref()
}

pub(crate) fn request<'a>(c: &'a Container, name: &str) -> Option<&'a Quantity> {
    let given = c
        .resources
        .as_ref()?
        .requests
        .as_ref()
        .and_then(|all| all.get(name));
    given.or_else(|| limits(c)?.get(name))
}
