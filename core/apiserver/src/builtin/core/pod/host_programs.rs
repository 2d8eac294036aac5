//! Containers whose image is a program of the node, such as `host:/bin/sh`.
//!
//! Such a program sees the node's files, but no policy or scanner written for Kubernetes knows the
//! prefix. So its pod gets a hostPath volume of `/`, which all of them understand.

use super::CONTAINER_LISTS;
use luthier_apimachinery::name::HOST_PROGRAM_PREFIX;
use luthier_object::tree::{NodeId, Tree, Value};
use std::{borrow::Cow, collections::BTreeSet};

/// The name of the volume. It gets a number if the pod uses the name for another.
const VOLUME: &str = "luthier-host";

/// Returns whether an image names a program. Runtimes take only this prefix, in lower case. The
/// image of a template may have white space around it.
pub(crate) fn is_host_program(image: &str) -> bool {
    image.trim_start().starts_with(HOST_PROGRAM_PREFIX)
}

/// Returns the name and image of each container of a pod or template that is a host program.
pub(crate) fn programs(tree: &Tree, pod: NodeId) -> Vec<[Cow<'_, str>; 2]> {
    let lists = CONTAINER_LISTS
        .iter()
        .filter_map(|list| tree.path_from(pod, &["spec", list]));
    lists
        .flat_map(|list| tree.items(list))
        .filter(|at| is_host_program(&tree.text(*at, &["image"])))
        .map(|at| ["name", "image"].map(|field| tree.text(at, &[field])))
        .collect()
}

pub(crate) fn has_root_volume(pod: &Tree) -> bool {
    volumes(pod).any(|at| is_root(pod, at))
}

/// Adds the volume to a new pod that needs it, and keeps it through an update.
pub(crate) fn declare_access(pod: &mut Tree, old: Option<&Tree>) {
    if let Some(old) = old {
        return restore_volume(pod, old);
    }
    if programs(pod, pod.root()).is_empty() || has_root_volume(pod) {
        return;
    }

    let name = free_name(pod);
    let list = volume_list(pod);
    let volume = pod.push(list, Value::Object);
    pod.set(volume, "name", name.as_str());
    let source = pod.object_at(volume, "hostPath");
    pod.set(source, "path", "/");
    pod.set(source, "type", "Directory");
}

/// Volumes are immutable, and the manifest that replaces a pod lacks the one that was added.
fn restore_volume(pod: &mut Tree, old: &Tree) {
    let added = volumes(old)
        .enumerate()
        .find(|(_, at)| is_root(old, *at) && old.text(*at, &["name"]).starts_with(VOLUME));
    if let Some((index, stored)) = added
        && !has_root_volume(pod)
    {
        let list = volume_list(pod);
        let volume = pod.insert_at(list, index, Value::Object);
        pod.replace_with(volume, old, stored);
    }
}

fn free_name(pod: &Tree) -> String {
    let taken = BTreeSet::from_iter(volumes(pod).map(|at| pod.text(at, &["name"])));
    let mut name = VOLUME.to_owned();
    let mut number = 1;
    while taken.contains(name.as_str()) {
        number += 1;
        name = format!("{VOLUME}-{number}");
    }
    name
}

fn volumes(pod: &Tree) -> impl Iterator<Item = NodeId> {
    let list = pod.path(&["spec", "volumes"]);
    list.into_iter().flat_map(|list| pod.items(list))
}

fn volume_list(pod: &mut Tree) -> NodeId {
    let spec = pod.object_at(pod.root(), "spec");
    pod.array_at(spec, "volumes")
}

fn is_root(pod: &Tree, volume: NodeId) -> bool {
    pod.text(volume, &["hostPath", "path"]) == "/"
}
