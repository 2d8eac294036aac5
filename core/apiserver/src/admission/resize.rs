//! Rejects a pod resize that the pod's node cannot carry out.
//!
//! Unlike in Kubernetes, a pod whose Node is missing or reports no allocatable amount is admitted:
//! the kubelet makes the final decision in both cases.

use super::{forbidden, is_pod_part, limits::total};
use crate::{
    hooks::Write,
    schema::quantity,
    server::Server,
    status::{Cause, Result, go_quote},
    tree::{NodeId, Tree},
};

pub(super) fn check(server: &Server, write: &Write<'_>, new: &Tree) -> Result<()> {
    let Some(old) = write.old.filter(|_| is_pod_part(write, "resize")) else {
        return Ok(());
    };
    let differs = |is: Option<NodeId>, was: Option<NodeId>| match (is, was) {
        (Some(is), Some(was)) => !new.equal(is, old, was),
        (is, was) => is.is_some() != was.is_some(),
    };
    let changes = |path: &[&str]| differs(new.path(path), old.path(path));
    let name = new.text(new.root(), &["spec", "nodeName"]);
    let view = server.view();
    let Some(node) = view
        .get("", "nodes", "", &name)
        .filter(|_| changes(&["spec"]))
    else {
        return Ok(());
    };
    let refuse = |why: String, cause| {
        Err(forbidden(write, Some(new), why).with_cause(Cause::new(cause, "", "")))
    };
    let name = go_quote(&name);
    if let Some(os) = node.label("kubernetes.io/os").filter(|os| *os != "linux") {
        let why = format!(
            "pod resize is only supported on linux nodes, node {name} is {}",
            go_quote(os)
        );
        return refuse(why, "UnsupportedPlatform");
    }
    let node = node.tree();
    let excess = excess(new, &node);
    if !excess.is_empty() {
        let why = format!(
            "node didn't have enough allocatable resources: {}",
            excess.join("; ")
        );
        return refuse(why, "NodeCapacity");
    }
    let init = |pod: &Tree| -> Vec<NodeId> {
        let list = pod.path(&["spec", "initContainers"]).into_iter();
        list.flat_map(|list| pod.items(list)).collect()
    };
    let resizes_init = init(new).into_iter().zip(init(old)).any(|(is, was)| {
        new.text(is, &["restartPolicy"]) != "Always"
            && differs(new.get(is, "resources"), old.get(was, "resources"))
    });
    let declares = |feature: &str| {
        let list = node.path(&["status", "declaredFeatures"]).into_iter();
        list.flat_map(|list| node.items(list))
            .any(|at| node.str(at).as_deref() == Some(feature))
    };
    let needed = [
        (
            "InPlacePodLevelResourcesVerticalScaling",
            changes(&["spec", "resources"]),
        ),
        ("InPlacePodVerticalScalingInitContainers", resizes_init),
    ];
    let missing = needed
        .iter()
        .filter(|(feature, is_needed)| *is_needed && !declares(feature));
    let missing: Vec<&str> = missing.map(|(feature, _)| *feature).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let missing = missing.join(", ");
    let why =
        format!("pod update requires features {missing} which are not available on node {name}");
    Err(forbidden(write, Some(new), why))
}

/// Describes each request that is above the node's allocatable amount, in millicores and bytes.
fn excess(pod: &Tree, node: &Tree) -> Vec<String> {
    let requests = total(pod, "requests");
    let nano = |text: &str| quantity::parse(text).map(|amount| amount.nano());
    let describe = |(resource, unit): (&str, i128)| {
        let overhead = nano(&pod.text(pod.root(), &["spec", "overhead", resource])).unwrap_or(0);
        let asked = nano(requests.get(resource)?)?.saturating_add(overhead);
        let most = nano(&node.text(node.root(), &["status", "allocatable", resource]))?;
        (asked > most).then(|| {
            format!(
                "{resource}, requested: {}, allocatable: {}",
                asked / unit,
                most / unit
            )
        })
    };
    [("cpu", 1_000_000), ("memory", 1_000_000_000)]
        .into_iter()
        .filter_map(describe)
        .collect()
}
