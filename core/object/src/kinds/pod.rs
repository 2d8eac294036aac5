//! The defaults of pods that are computed from other fields.
//!
//! Source: `pkg/apis/core/v1/defaults.go`.

use super::{derived::copy_missing, pod_view::PodView};
use crate::schema::quantity::Quantity;
use crate::tree::{FieldIndex, NodeId, Tree};
use luthier_apimachinery::{
    name::HOST_PROGRAM_PREFIX,
    pod::{Side, Totals, is_pod_level_resource},
};
use std::collections::BTreeMap;

/// The annotations that held init containers before Kubernetes 1.8. Old kubelets would obey them.
const INIT_ANNOTATIONS: [&str; 4] = [
    "pod.alpha.kubernetes.io/init-containers",
    "pod.alpha.kubernetes.io/init-container-statuses",
    "pod.beta.kubernetes.io/init-containers",
    "pod.beta.kubernetes.io/init-container-statuses",
];
const MAX_IMAGE_PATH_BYTES: usize = 255;

/// Returns the most that the containers of a pod's `spec` need at one time, by resource. `list` is
/// `requests` or `limits`. Init containers run one by one, beside the sidecars before them.
#[doc(hidden)]
pub fn container_totals(tree: &Tree, spec: NodeId, list: &str) -> BTreeMap<String, Quantity> {
    let side = if list == "limits" {
        Side::Limits
    } else {
        Side::Requests
    };
    Totals::CONTAINERS
        .of(&PodView::of_spec(tree, Some(spec)), side)
        .into_iter()
        .map(|(name, total)| (name.to_owned(), total))
        .collect()
}

/// Calls `change` with each regular and init container of a pod.
fn each_container(tree: &mut Tree, pod: NodeId, change: fn(&mut Tree, NodeId)) {
    for list in ["containers", "initContainers"] {
        each_item(tree, tree.path_from(pod, &["spec", list]), change);
    }
}

fn each_item(tree: &mut Tree, list: Option<NodeId>, change: fn(&mut Tree, NodeId)) {
    let mut next = list.and_then(|list| tree.first(list));
    while let Some(item) = next {
        change(tree, item);
        next = tree.next(item);
    }
}

/// Defaults requests to limits, and the resources of the pod itself to its containers' totals.
pub(super) fn requests(tree: &mut Tree, pod: NodeId) {
    each_container(tree, pod, |tree, container| {
        if let Some(resources) = tree.get(container, "resources") {
            copy_missing(tree, resources, "limits", "requests", |_| true);
        }
    });
    let Some(spec) = tree.get(pod, "spec") else {
        return;
    };
    let Some(resources) = tree.get(spec, "resources").filter(|at| !tree.is_empty(*at)) else {
        return;
    };
    add_totals(tree, spec, resources, "limits", |name| {
        name.starts_with("hugepages-")
    });
    if tree.get(resources, "limits").is_some() {
        add_totals(tree, spec, resources, "requests", |name| {
            matches!(name, "cpu" | "memory")
        });
        copy_missing(tree, resources, "limits", "requests", is_pod_level_resource);
    }
}

/// Adds to a pod's `list` the containers' totals of the `wanted` resources that it does not request.
fn add_totals(
    tree: &mut Tree,
    spec: NodeId,
    resources: NodeId,
    list: &str,
    wanted: fn(&str) -> bool,
) {
    let given = ["requests", list].map(|list| {
        tree.get(resources, list)
            .map(|at| FieldIndex::new(tree, at))
    });
    for (name, total) in container_totals(tree, spec, list) {
        if wanted(&name)
            && given
                .iter()
                .flatten()
                .all(|index| index.get(tree, &name).is_none())
        {
            let amounts = tree.object_at(resources, list);
            let amount = tree.append_field(amounts, &name);
            tree.replace(amount, &total.to_string());
        }
    }
}

/// Defaults each `hostPort` to its container port in a pod on the host's network.
pub(super) fn host_ports(tree: &mut Tree, pod: NodeId) {
    each_container(tree, pod, |tree, container| {
        each_item(tree, tree.get(container, "ports"), |tree, port| {
            let number = tree.get(port, "containerPort").and_then(|at| tree.i64(at));
            if let (Some(number), None) = (number, tree.get(port, "hostPort")) {
                tree.set(port, "hostPort", number);
            }
        });
    });
}

/// Gives both fields for the service account one value. The newer field wins.
pub(super) fn service_account(tree: &mut Tree, spec: NodeId) {
    let (name, alias) = (
        tree.text(spec, &["serviceAccountName"]),
        tree.text(spec, &["serviceAccount"]),
    );
    if name != alias {
        let (field, value) = if name.is_empty() {
            ("serviceAccountName", alias.into_owned())
        } else {
            ("serviceAccount", name.into_owned())
        };
        tree.set(spec, field, &value);
    }
}

pub(super) fn drop_init_annotations(tree: &mut Tree, pod: NodeId) {
    let Some(metadata) = tree.get(pod, "metadata") else {
        return;
    };
    let Some(annotations) = tree.get(metadata, "annotations") else {
        return;
    };
    for key in INIT_ANNOTATIONS {
        if tree.remove(annotations, key).is_some() && tree.is_empty(annotations) {
            tree.remove(metadata, "annotations");
        }
    }
}

/// Returns whether an image reference is well-formed and has the tag `latest`, or neither a tag nor
/// a digest.
pub(super) fn is_latest(image: &str) -> bool {
    let name = match image.split_once('@') {
        Some((name, digest)) => name.strip_suffix(":latest").filter(|_| is_digest(digest)),
        None if is_hex(image, 64) => None,
        None => image.strip_suffix(":latest").or(Some(image)),
    };
    name.is_some_and(|name| {
        // The path of a host program counts as an image's: stored templates have that default, and
        // another would start a rollout.
        let path = name
            .split_once('/')
            .filter(|(host, _)| is_registry(host) || host.starts_with(HOST_PROGRAM_PREFIX))
            .map_or(name, |(_, path)| path);
        let implied = if name.contains('/') { "" } else { "library/" };
        implied.len() + path.len() <= MAX_IMAGE_PATH_BYTES && path.split('/').all(is_path_component)
    })
}

fn is_hex(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

fn is_digest(digest: &str) -> bool {
    let algorithms = [("sha256:", 64), ("sha384:", 96), ("sha512:", 128)];
    algorithms.iter().any(|(name, length)| {
        digest
            .strip_prefix(name)
            .is_some_and(|hex| is_hex(hex, *length))
    })
}

fn is_registry(text: &str) -> bool {
    let is_port = |port: &str| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
    let host = text
        .rsplit_once(':')
        .filter(|(_, port)| is_port(port))
        .map_or(text, |(host, _)| host);
    let is_label = |label: &str| {
        !label.is_empty()
            && label.trim_matches('-') == label
            && label
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    match host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
    {
        Some(address) => address.bytes().all(|b| b.is_ascii_hexdigit() || b == b':'),
        None => host.split('.').all(is_label),
    }
}

fn is_path_component(part: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator =
        |text: &str| matches!(text, "." | "_" | "__") || text.bytes().all(|b| b == b'-');
    part.starts_with(is_plain) && part.ends_with(is_plain) && part.split(is_plain).all(is_separator)
}
