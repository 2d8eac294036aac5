//! The network view of pods: a list or watch that returns only what NetworkPolicy depends on.
//!
//! A node enforces policies whose peers run anywhere, but must not read other nodes' pods: their
//! environments, commands and annotations may hold secrets. The view is authorized as the
//! subresource `pods/network`.

use crate::request::Info;
use luthier_object::tree::{NodeId, Tree};

/// The field selector that asks for the view. It combines with no other term, because a selector
/// would reveal the value of a field that the view omits.
const SELECTOR: &str = "luthier.view=network";
const SUBRESOURCE: &str = "network";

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

/// Returns whether a request asks for the view.
pub(crate) fn is_requested(info: &Info) -> bool {
    info.fields == SELECTOR
        && matches!(&*info.verb, "list" | "watch")
        && (&*info.group, &*info.resource, &*info.subresource) == ("", "pods", "")
}

/// Returns the attributes by which a request for the view is authorized; `None` for any other.
pub(crate) fn attributes(info: &Info) -> Option<Info> {
    is_requested(info).then(|| Info {
        subresource: SUBRESOURCE.into(),
        fields: String::new(),
        ..info.clone()
    })
}

/// Removes every field of a pod that is not part of the view.
pub(super) fn reduce(pod: &mut Tree) {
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
