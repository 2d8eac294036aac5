//! The scopes that limit a quota to some pods or claims.
//!
//! Source: `pkg/quota/v1/evaluator/core`.

use crate::request::Write;
use luthier_object::tree::{NodeId, Tree};

fn texts(tree: &Tree, at: Option<NodeId>) -> Vec<String> {
    let items = at.into_iter().flat_map(|l| tree.items(l));
    items
        .filter_map(|i| Some(tree.str(i)?.into_owned()))
        .collect()
}

/// Returns whether the quota's scopes match the object. All scopes but one apply to pods.
pub(super) fn covers(quota: &Tree, write: &Write<'_>, object: &Tree) -> bool {
    let matches = |scope: &str, term| match (&*write.kind.group, &*write.kind.plural) {
        ("", "pods") => in_scope(object, scope, term),
        ("", "persistentvolumeclaims") => {
            scope == "VolumeAttributesClass" && has_attributes_class(object, term)
        }
        _ => false,
    };
    let scopes = texts(quota, quota.path(&["spec", "scopes"]));
    let terms = quota.path(&["spec", "scopeSelector", "matchExpressions"]);
    let mut terms = terms.into_iter().flat_map(|l| quota.items(l));
    scopes.iter().all(|scope| matches(scope, None))
        && terms.all(|term| matches(&quota.text(term, &["scopeName"]), Some((quota, term))))
}

/// Returns whether a scope's term selects a class name, which is empty if there is none.
fn selects(class: &str, term: Option<(&Tree, NodeId)>) -> bool {
    let Some((quota, term)) = term else {
        return !class.is_empty();
    };
    let listed = texts(quota, quota.get(term, "values"))
        .iter()
        .any(|v| v == class);
    match &*quota.text(term, &["operator"]) {
        "In" => listed,
        "NotIn" => !listed,
        "DoesNotExist" => class.is_empty(),
        _ => !class.is_empty(),
    }
}

fn has_attributes_class(claim: &Tree, term: Option<(&Tree, NodeId)>) -> bool {
    let paths: [&[&str]; 3] = [
        &["spec", "volumeAttributesClassName"],
        &["status", "currentVolumeAttributesClassName"],
        &[
            "status",
            "modifyVolumeStatus",
            "targetVolumeAttributesClassName",
        ],
    ];
    let classes = paths.map(|path| claim.text(claim.root(), path));
    let mut named = classes.iter().filter(|class| !class.is_empty()).peekable();
    match named.peek() {
        None => selects("", term),
        Some(_) => named.any(|class| selects(class, term)),
    }
}

fn in_scope(pod: &Tree, scope: &str, term: Option<(&Tree, NodeId)>) -> bool {
    let ends = pod.path(&["spec", "activeDeadlineSeconds"]).is_some();
    let class = pod.text(pod.root(), &["status", "qosClass"]);
    match scope {
        "Terminating" => ends,
        "NotTerminating" => !ends,
        "BestEffort" => class == "BestEffort",
        "NotBestEffort" => class != "BestEffort",
        "PriorityClass" => selects(&pod.text(pod.root(), &["spec", "priorityClassName"]), term),
        "CrossNamespacePodAffinity" => {
            let near = ["podAffinity", "podAntiAffinity"].into_iter();
            let near = near.filter_map(|n| pod.path(&["spec", "affinity", n]));
            let lists = near.flat_map(|n| pod.fields(n).map(|(_, list)| list));
            let mut terms = lists.flat_map(|l| pod.items(l));
            terms.any(|t| {
                let t = pod.get(t, "podAffinityTerm").unwrap_or(t);
                let named = pod.get(t, "namespaces").is_some_and(|n| !pod.is_empty(n));
                named || pod.get(t, "namespaceSelector").is_some()
            })
        }
        _ => false,
    }
}
