//! The removal of spare capacity from an informer's pods.

use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod};

/// Frees the spare capacity of a pod's lists.
///
/// serde gives a list room for four items or more, most of these have one, and an item of
/// k8s-openapi takes up to a kilobyte. Pods are most of a large cluster's memory.
pub(crate) fn shrink_pod(pod: &mut Pod) {
    shrink(&mut pod.metadata.owner_references);

    if let Some(spec) = &mut pod.spec {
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

    if let Some(status) = &mut pod.status {
        shrink(&mut status.conditions);
        shrink_statuses(&mut status.container_statuses);
        shrink_statuses(&mut status.init_container_statuses);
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
