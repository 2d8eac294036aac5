//! The requests and limits of a pod's containers.

use crate::spec::quantity::ResourceList;
use k8s_openapi::{
    api::core::v1::{Container, Pod},
    apimachinery::pkg::api::resource::Quantity,
};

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
