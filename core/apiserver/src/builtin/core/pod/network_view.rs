//! The network view of pods: a list or watch that returns only what NetworkPolicy depends on.
//!
//! A node enforces policies whose peers run anywhere, but must not read other nodes' pods: their
//! environments, commands and annotations may hold secrets. The view is authorized as the
//! subresource `pods/network`.

use crate::extend::Redaction;
use luthier_object::tree::{NodeId, Tree};

pub(super) const REDACTION: Redaction = Redaction {
    selector: "luthier.view=network",
    subresource: "network",
    reduce,
};

const POD: &[&str] = &["kind", "apiVersion", "metadata", "spec", "status"];
const METADATA: &[&str] = &[
    "name",
    "namespace",
    "uid",
    "resourceVersion",
    "creationTimestamp",
    "deletionTimestamp",
    "labels",
];
const SPEC: &[&str] = &["nodeName", "hostNetwork", "containers", "initContainers"];
const CONTAINER: &[&str] = &["name", "ports", "restartPolicy"];
const STATUS: &[&str] = &["phase", "podIP", "podIPs"];

/// Removes every field of a pod that is not part of the view.
fn reduce(pod: &mut Tree) {
    let root = pod.root();
    keep(pod, root, POD);
    for (part, fields) in [("metadata", METADATA), ("spec", SPEC), ("status", STATUS)] {
        if let Some(at) = pod.get(root, part) {
            keep(pod, at, fields);
        }
    }
    for list in ["containers", "initContainers"] {
        let list = pod.path(&["spec", list]).into_iter();
        let containers: Vec<_> = list.flat_map(|list| pod.items(list)).collect();
        for container in containers {
            keep(pod, container, CONTAINER);
        }
    }
}

fn keep(tree: &mut Tree, at: NodeId, fields: &[&str]) {
    tree.retain(at, |tree, field| fields.contains(&tree.key(field)));
}
