//! Rejects a pod resize that the pod's node cannot carry out.
//!
//! Sources: `plugin/pkg/admission/podresize/admission.go` and
//! `plugin/pkg/admission/nodedeclaredfeatures/admission.go`.

use super::{Plugin, forbidden, is_pod_part, items, totals};
use crate::{extend::Context, request::Write, storage::Object};
use luthier_apimachinery::pod::{Side, Totals};
use luthier_object::{
    kinds::is_sidecar,
    schema::quantity,
    status::{Cause, Result, go_quote},
    tree::{NodeId, Tree},
};
use std::sync::Arc;

pub(super) const DECLARED_FEATURES: Plugin =
    Plugin::new("NodeDeclaredFeatureValidator", applies).with_check(check_features);
pub(super) const VALIDATOR: Plugin =
    Plugin::new("PodResizeValidator", applies).with_check(check_capacity);

fn applies(write: &Write<'_>) -> bool {
    is_pod_part(write, "resize")
}

/// Returns the node of a pod whose spec changes.
fn node_of(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<Option<Arc<Object>>> {
    let generation = |pod: &Tree| {
        pod.path(&["metadata", "generation"])
            .and_then(|at| pod.i64(at))
    };
    let name = new.text(new.root(), &["spec", "nodeName"]);
    if name.is_empty() || write.old.and_then(generation) == generation(new) {
        return Ok(None);
    }
    let node = cx.view().get("", "nodes", "", &name).cloned();
    node.map(Some).ok_or_else(|| {
        forbidden(
            write,
            Some(new),
            format!("node {} not found", go_quote(&name)),
        )
    })
}

fn check_capacity(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    let Some(node) = node_of(cx, write, new)? else {
        return Ok(());
    };
    let refuse = |why: String, cause| {
        Err(forbidden(write, Some(new), why).with_cause(Cause::new(cause, "", "")))
    };
    let name = go_quote(node.name());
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
    Ok(())
}

fn check_features(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    let Some((node, old)) = node_of(cx, write, new)?.zip(write.old) else {
        return Ok(());
    };
    let (name, node) = (go_quote(node.name()), node.tree());
    let differs = |is: Option<NodeId>, was: Option<NodeId>| match (is, was) {
        (Some(is), Some(was)) => !new.equal(is, old, was),
        (is, was) => is.is_some() != was.is_some(),
    };
    let changes = |path: &[&str]| differs(new.path(path), old.path(path));
    let init = |pod| items(pod, Tree::root(pod), &["spec", "initContainers"]);
    let resizes_init = init(new).zip(init(old)).any(|(is, was)| {
        !is_sidecar(new, is) && differs(new.get(is, "resources"), old.get(was, "resources"))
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
    let requests = totals::of_pod(pod, Totals::SPEC, Side::Requests);
    let nano = |text: &str| quantity::parse(text).map(|amount| amount.nano());
    let describe = |(resource, unit): (&str, i128)| {
        let asked = requests.get(resource)?.nano();
        let most = nano(&node.text(node.root(), &["status", "allocatable", resource])).unwrap_or(0);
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
