//! Admission that sets a pod's priority, tolerations, overhead and topology labels.

use super::{find, forbidden, is_core, is_create};
use crate::{
    hooks::{Operation, Write},
    server::Server,
    status::{Result, go_quote},
    tree::{NodeId, Tree, Value},
};

const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const TOPOLOGY_LABELS: [&str; 2] = [
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
];

/// The `tolerationSeconds` given to pods that do not set their own for an unavailable node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DefaultTolerations {
    /// Seconds that a pod stays on a node that is not ready.
    pub not_ready: i64,
    /// Seconds that a pod stays on a node that is unreachable.
    pub unreachable: i64,
}

impl Default for DefaultTolerations {
    fn default() -> Self {
        Self {
            not_ready: 300,
            unreachable: 300,
        }
    }
}

pub(super) async fn fill(server: &Server, write: &Write<'_>, new: &mut Tree) -> Result<()> {
    let root = new.root();
    let is_pod_resource = write.kind.group.is_empty() && write.kind.plural == "pods";
    if is_pod_resource && write.subresource == "binding" {
        let node = new.text(root, &["target", "name"]).into_owned();
        copy_topology_labels(server, &node, new);
        return Ok(());
    }
    if !is_core(write, "pods") {
        return Ok(());
    }
    let spec = new.object_at(root, "spec");
    match write.operation {
        Operation::Create => {
            priority(server, write, new, spec)?;
            tolerations(server.tolerations, new, spec);
            runtime_class(server, write, new, spec).await?;
            let node = new.text(spec, &["nodeName"]).into_owned();
            copy_topology_labels(server, &node, new);
        }
        Operation::Update => {
            let Some(old) = write.old else { return Ok(()) };
            for field in ["priority", "preemptionPolicy"] {
                if let Some(value) = old.path(&["spec", field])
                    && new.get(spec, field).is_none()
                {
                    new.graft(spec, field, old, value);
                }
            }
            tolerations(server.tolerations, new, spec);
        }
        _ => {}
    }
    Ok(())
}

/// Copies the node's topology labels to `new`.
fn copy_topology_labels(server: &Server, node: &str, new: &mut Tree) {
    let view = server.view();
    let Some(node) = view.get("", "nodes", "", node).filter(|_| !node.is_empty()) else {
        return;
    };
    for name in TOPOLOGY_LABELS {
        if let Some(value) = node.label(name) {
            let root = new.root();
            let metadata = new.object_at(root, "metadata");
            let labels = new.object_at(metadata, "labels");
            new.set(labels, name, value);
        }
    }
}

/// Returns the default PriorityClass; if there are several, the lowest.
fn default_class(server: &Server) -> Option<Tree> {
    let view = server.view();
    let classes = view.resource("scheduling.k8s.io", "priorityclasses").iter();
    let trees = classes.map(|c| c.tree());
    let defaults = trees.filter(|c| {
        let flag = c.get(c.root(), "globalDefault");
        flag.and_then(|f| c.bool(f)).unwrap_or(false)
    });
    defaults.min_by_key(value)
}

fn value(class: &Tree) -> i64 {
    let value = class.get(class.root(), "value");
    value.and_then(|v| class.i64(v)).unwrap_or(0)
}

fn priority(server: &Server, write: &Write<'_>, pod: &mut Tree, spec: NodeId) -> Result<()> {
    let reject = |pod: &Tree, why: String| Err(forbidden(write, Some(pod), why));
    let name = pod.text(spec, &["priorityClassName"]).into_owned();
    let class = if name.is_empty() {
        default_class(server)
    } else {
        let view = server.view();
        let found = view.get("scheduling.k8s.io", "priorityclasses", "", &name);
        match found {
            Some(found) => Some(found.tree()),
            None => {
                return reject(pod, format!("no PriorityClass with name {name} was found"));
            }
        }
    };
    let (priority, policy) = match &class {
        Some(class) => {
            let root = class.root();
            if name.is_empty() {
                let name = class.text(root, &["metadata", "name"]);
                pod.set(spec, "priorityClassName", &*name);
            }
            (
                value(class),
                class.text(root, &["preemptionPolicy"]).into_owned(),
            )
        }
        None => (0, "PreemptLowerPriority".to_owned()),
    };
    let end = "from the given PriorityClass name";
    let specified = pod.get(spec, "priority").and_then(|p| pod.i64(p));
    if let Some(specified) = specified.filter(|s| *s != priority) {
        return reject(
            pod,
            format!(
                "the integer value of priority ({specified}) must not be provided in pod spec; priority admission controller computed {priority} {end}"
            ),
        );
    }
    pod.set(spec, "priority", priority);
    if !policy.is_empty() {
        let specified = pod.text(spec, &["preemptionPolicy"]).into_owned();
        if !specified.is_empty() && specified != policy {
            return reject(
                pod,
                format!(
                    "the string value of PreemptionPolicy ({specified}) must not be provided in pod spec; priority admission controller computed {policy} {end}"
                ),
            );
        }
        pod.set(spec, "preemptionPolicy", policy.as_str());
    }
    Ok(())
}

pub(super) fn tolerations(default: DefaultTolerations, pod: &mut Tree, spec: NodeId) {
    let tolerates = |pod: &Tree, taint: &str| {
        let list = pod.get(spec, "tolerations").into_iter();
        let mut all = list.flat_map(|l| pod.items(l));
        all.any(|t| {
            let (key, effect) = (pod.text(t, &["key"]), pod.text(t, &["effect"]));
            (key.is_empty() || key == taint) && (effect.is_empty() || effect == "NoExecute")
        })
    };
    let defaults = [
        (NOT_READY, default.not_ready),
        (UNREACHABLE, default.unreachable),
    ];
    // Both taints are checked before a toleration is added.
    let missing =
        defaults.map(|(taint, seconds)| (!tolerates(pod, taint)).then_some((taint, seconds)));
    for (taint, seconds) in missing.into_iter().flatten() {
        let list = pod.array_at(spec, "tolerations");
        let toleration = pod.push(list, Value::Object);
        pod.set(toleration, "key", taint);
        pod.set(toleration, "operator", "Exists");
        pod.set(toleration, "effect", "NoExecute");
        pod.set(toleration, "tolerationSeconds", seconds);
    }
}

async fn find_runtime_class(
    server: &Server,
    write: &Write<'_>,
    pod: &Tree,
    spec: NodeId,
) -> Result<Option<Tree>> {
    let name = pod.text(spec, &["runtimeClassName"]);
    if name.is_empty() {
        return Ok(None);
    }
    match find(server, "node.k8s.io", "runtimeclasses", "", &name).await? {
        Some(class) => Ok(Some(class)),
        None => {
            let why = format!("pod rejected: RuntimeClass {} not found", go_quote(&name));
            Err(forbidden(write, Some(pod), why))
        }
    }
}

async fn runtime_class(
    server: &Server,
    write: &Write<'_>,
    pod: &mut Tree,
    spec: NodeId,
) -> Result<()> {
    let Some(class) = find_runtime_class(server, write, pod, spec).await? else {
        return Ok(());
    };
    if let Some(overhead) = class.path(&["overhead", "podFixed"]) {
        let specified = pod.get(spec, "overhead");
        if specified.is_some_and(|s| !pod.is_empty(s) && !pod.equal(s, &class, overhead)) {
            let why = "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";
            return Err(forbidden(write, Some(pod), why));
        }
        pod.graft(spec, "overhead", &class, overhead);
    }
    let selector = class.path(&["scheduling", "nodeSelector"]).into_iter();
    for (key, value) in selector.flat_map(|s| class.fields(s)) {
        let value = class.str(value).unwrap_or_default();
        let own = pod.object_at(spec, "nodeSelector");
        let specified = pod
            .get(own, key)
            .and_then(|v| pod.str(v))
            .map(|v| v.into_owned());
        if let Some(specified) = specified.filter(|s| *s != value) {
            let why = format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; pod.spec.nodeSelector[{key}] = {specified}"
            );
            return Err(forbidden(write, Some(pod), why));
        }
        pod.set(own, key, &*value);
    }
    let tolerations = class.path(&["scheduling", "tolerations"]).into_iter();
    for toleration in tolerations.flat_map(|t| class.items(t)) {
        let list = pod.array_at(spec, "tolerations");
        if !pod.items(list).any(|t| pod.equal(t, &class, toleration)) {
            pod.push_copy(list, &class, toleration);
        }
    }
    Ok(())
}

/// Rejects the deletion of a built-in PriorityClass, without which its pods cannot be created.
pub(super) fn keep_system_class(write: &Write<'_>) -> Result<()> {
    let is_system = write.kind.group == "scheduling.k8s.io"
        && write.kind.plural == "priorityclasses"
        && matches!(
            write.name,
            "system-node-critical" | "system-cluster-critical"
        );
    // Kubernetes does not apply this rule to `deletecollection`.
    if is_system && write.request.info.verb == "delete" {
        let why = "this is a system priority class and cannot be deleted";
        return Err(forbidden(write, None, why));
    }
    Ok(())
}

pub(super) fn check(server: &Server, write: &Write<'_>, new: &Tree) -> Result<()> {
    let root = new.root();
    let group = &*write.kind.group;
    if group == "scheduling.k8s.io" && write.kind.plural == "priorityclasses" {
        let name = new.text(root, &["metadata", "name"]);
        let flag = new.get(root, "globalDefault").and_then(|f| new.bool(f));
        let other = default_class(server).filter(|_| flag == Some(true));
        if let Some(other) = other {
            let other = other.text(other.root(), &["metadata", "name"]);
            if other != name {
                let why = format!(
                    "PriorityClass {other} is already marked as default. Only one default can exist"
                );
                return Err(forbidden(write, Some(new), why));
            }
        }
    }
    if is_core(write, "pods") && is_create(write) && new.path(&["spec", "overhead"]).is_some() {
        let name = new.text(root, &["spec", "runtimeClassName"]);
        let view = server.view();
        let class = view.get("node.k8s.io", "runtimeclasses", "", &name);
        let class_has_overhead = class.is_some_and(|c| {
            let class = c.tree();
            class.path(&["overhead", "podFixed"]).is_some()
        });
        if !class_has_overhead {
            let why = "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead";
            return Err(forbidden(write, Some(new), why));
        }
    }
    Ok(())
}
