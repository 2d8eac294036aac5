//! The removal of spare capacity from an informer's objects.

use crate::{TrimmedPod, VersionedField};
use k8s_openapi::api::{
    apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet},
    batch::v1::Job,
    core::v1::{Container, ContainerStatus, Endpoints, Pod, PodSpec, PodTemplateSpec},
    discovery::v1::EndpointSlice,
};
use kube::Resource;
use std::any::Any;

/// Frees the spare capacity of the lists of a pod, a workload or a set of endpoints.
///
/// serde gives a list room for four items or more, most of these have one, and an item of
/// k8s-openapi takes up to two kilobytes. These kinds are most of a large cluster's memory.
pub(crate) fn shrink_object<K: Resource + 'static>(object: &mut K) {
    shrink(&mut object.meta_mut().owner_references);
    shrink_built_in(object);
}

fn shrink_built_in(object: &mut dyn Any) {
    if let Some(pod) = object.downcast_mut::<Pod>() {
        shrink_pod(pod);
    } else if let Some(pod) = object.downcast_mut::<TrimmedPod>() {
        shrink_trimmed_pod(pod);
    } else if let Some(slice) = object.downcast_mut::<EndpointSlice>() {
        shrink(&mut slice.endpoints);
        shrink(&mut slice.ports);
    } else if let Some(endpoints) = object.downcast_mut::<Endpoints>() {
        shrink(&mut endpoints.subsets);
        for subset in endpoints.subsets.iter_mut().flatten() {
            shrink(&mut subset.addresses);
            shrink(&mut subset.not_ready_addresses);
            shrink(&mut subset.ports);
        }
    } else if let Some(template) = template_of(object) {
        template.spec.iter_mut().for_each(shrink_spec);
    }
}

fn template_of(object: &mut dyn Any) -> Option<&mut PodTemplateSpec> {
    if object.is::<ReplicaSet>() {
        let set = object.downcast_mut::<ReplicaSet>()?;
        set.spec.optional_mut()?.template.as_mut()
    } else if object.is::<Deployment>() {
        let deployment = object.downcast_mut::<Deployment>()?;
        Some(&mut deployment.spec.optional_mut()?.template)
    } else if object.is::<StatefulSet>() {
        let set = object.downcast_mut::<StatefulSet>()?;
        Some(&mut set.spec.optional_mut()?.template)
    } else if object.is::<DaemonSet>() {
        let set = object.downcast_mut::<DaemonSet>()?;
        Some(&mut set.spec.optional_mut()?.template)
    } else {
        let job = object.downcast_mut::<Job>()?;
        Some(&mut job.spec.as_mut()?.template)
    }
}

fn shrink_pod(pod: &mut Pod) {
    pod.spec.iter_mut().for_each(shrink_spec);

    if let Some(status) = &mut pod.status {
        shrink(&mut status.conditions);
        shrink_statuses(&mut status.container_statuses);
        shrink_statuses(&mut status.init_container_statuses);
    }
}

fn shrink_trimmed_pod(pod: &mut TrimmedPod) {
    if let Some(spec) = &mut pod.spec {
        shrink(&mut spec.tolerations);
        let init_containers = spec.init_containers.iter_mut().flatten();
        for container in spec.containers.iter_mut().chain(init_containers) {
            shrink(&mut container.ports);
        }
    }
    if let Some(status) = &mut pod.status {
        shrink(&mut status.conditions);
    }
}

fn shrink_spec(spec: &mut PodSpec) {
    spec.containers.shrink_to_fit();
    shrink(&mut spec.init_containers);
    shrink(&mut spec.tolerations);
    shrink(&mut spec.volumes);

    let init_containers = spec.init_containers.iter_mut().flatten();
    let containers = spec.containers.iter_mut().chain(init_containers);
    containers.for_each(shrink_container);

    let volumes = spec.volumes.iter_mut().flatten();
    for projected in volumes.filter_map(|volume| volume.projected.as_mut()) {
        shrink(&mut projected.sources);
        for source in projected.sources.iter_mut().flatten() {
            if let Some(map) = &mut source.config_map {
                shrink(&mut map.items);
            }
            if let Some(downward) = &mut source.downward_api {
                shrink(&mut downward.items);
            }
        }
    }
}

fn shrink_container(container: &mut Container) {
    shrink(&mut container.env);
    shrink(&mut container.env_from);
    shrink(&mut container.ports);
    shrink(&mut container.volume_mounts);
}

fn shrink_statuses(statuses: &mut Option<Vec<ContainerStatus>>) {
    shrink(statuses);
    for status in statuses.iter_mut().flatten() {
        shrink(&mut status.volume_mounts);
    }
}

fn shrink<T>(list: &mut Option<Vec<T>>) {
    if let Some(list) = list {
        list.shrink_to_fit();
    }
}
