//! Checks a pod against the labels and taints of its Node.

use crate::rejection::Rejection;
use k8s_openapi::api::core::v1::{
    Node, NodeSelector, NodeSelectorRequirement, Pod, Taint, Toleration,
};

/// Checks `nodeSelector`, the required node affinity and the Node's NoExecute taints.
pub(crate) fn check(pod: &Pod, node: &Node) -> Result<(), Rejection> {
    let Some(spec) = &pod.spec else {
        return Ok(());
    };
    let mismatch = |field: &str| {
        let message = format!(
            "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector \
             ({field})"
        );
        Err(Rejection::new("NodeAffinity", message))
    };
    let mut selector = spec.node_selector.iter().flatten();
    if let Some((key, _)) = selector.find(|(key, value)| label(node, key) != Some(value)) {
        return mismatch(&format!("spec.nodeSelector[{key}]"));
    }
    let affinity = spec
        .affinity
        .as_ref()
        .and_then(|a| a.node_affinity.as_ref());
    let required = affinity.and_then(|a| {
        a.required_during_scheduling_ignored_during_execution
            .as_ref()
    });
    if required.is_some_and(|required| !selects(required, node)) {
        return mismatch("spec.affinity.nodeAffinity");
    }
    for taint in node.spec.iter().flat_map(|s| s.taints.iter().flatten()) {
        let mut tolerations = spec.tolerations.iter().flatten();
        if taint.effect == "NoExecute" && !tolerations.any(|t| tolerates(t, taint)) {
            let message = format!(
                "Predicate TaintToleration failed: node(s) had taints that the pod didn't \
                 tolerate (spec.tolerations lacks {}:NoExecute)",
                taint.key
            );
            return Err(Rejection::new("TaintToleration", message));
        }
    }
    Ok(())
}

/// Returns whether a term of the selector matches the node. An empty term matches none.
pub(crate) fn selects(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| {
        let labels = term.match_expressions.as_deref().unwrap_or_default();
        let fields = term.match_fields.as_deref().unwrap_or_default();
        let field = |key: &str| {
            node.metadata
                .name
                .as_ref()
                .filter(|_| key == "metadata.name")
        };
        !(labels.is_empty() && fields.is_empty())
            && labels.iter().all(|r| is_met(r, label(node, &r.key)))
            && fields.iter().all(|r| is_met(r, field(&r.key)))
    })
}

fn label<'a>(node: &'a Node, key: &str) -> Option<&'a String> {
    node.metadata.labels.as_ref()?.get(key)
}

fn is_met(requirement: &NodeSelectorRequirement, value: Option<&String>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    let is_listed = value.is_some_and(|value| values.contains(value));
    match requirement.operator.as_str() {
        "In" => is_listed,
        "NotIn" => !is_listed,
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        operator => compares(value, operator, values.first()),
    }
}

pub(crate) fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    fn text(field: &Option<String>) -> &str {
        field.as_deref().unwrap_or_default()
    }
    ["", &taint.effect].contains(&text(&toleration.effect))
        && ["", &taint.key].contains(&text(&toleration.key))
        && match text(&toleration.operator) {
            "" | "Equal" => text(&toleration.value) == text(&taint.value),
            "Exists" => true,
            operator => compares(taint.value.as_ref(), operator, toleration.value.as_ref()),
        }
}

/// Evaluates `Gt` and `Lt` on integers. Anything else is false.
fn compares(left: Option<&String>, operator: &str, right: Option<&String>) -> bool {
    let number = |text: Option<&String>| text?.parse::<i64>().ok();
    match (number(left), operator, number(right)) {
        (Some(left), "Gt", Some(right)) => left > right,
        (Some(left), "Lt", Some(right)) => left < right,
        _ => false,
    }
}
