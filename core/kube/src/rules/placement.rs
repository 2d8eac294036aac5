//! The matching of a pod's tolerations and node affinity against a Node.
//!
//! Source: `k8s.io/api/core/v1/toleration.go` and
//! `k8s.io/component-helpers/scheduling/corev1/nodeaffinity`.
//!
//! `luthier-sched` has no Kubernetes types and matches all nodes at once, so it has these rules in a
//! form of its own. A test of `luthier-sched-kube` runs one table of cases over both.

use crate::TrimmedPodSpec;
use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeSelector, NodeSelectorRequirement, PodSpec, Taint, Toleration,
};

/// Returns whether a toleration matches a taint.
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let matches_value = match text(&toleration.operator) {
        "" | "Equal" => text(&toleration.value) == text(&taint.value),
        "Exists" => true,
        // `Gt` and `Lt` need the alpha gate TaintTolerationComparisonOperators.
        _ => false,
    };
    matches_value
        && ["", &taint.effect].contains(&text(&toleration.effect))
        && ["", &taint.key].contains(&text(&toleration.key))
}

/// Returns the key of the first entry of `nodeSelector` that is not among the node's labels.
pub fn missing_node_label<'a>(spec: &'a PodSpec, node: &Node) -> Option<&'a str> {
    let mut wanted = spec.node_selector.iter().flatten();
    let (key, _) = wanted.find(|(key, value)| label(node, key) != Some(value))?;
    Some(key)
}

/// Returns the node affinity that a pod requires.
pub fn required_node_affinity(spec: &PodSpec) -> Option<&NodeSelector> {
    required_nodes(spec.affinity.as_ref()?)
}

impl TrimmedPodSpec {
    /// Returns the node affinity that the pod requires.
    pub fn required_node_affinity(&self) -> Option<&NodeSelector> {
        required_nodes(self.affinity.as_ref()?)
    }
}

fn required_nodes(affinity: &Affinity) -> Option<&NodeSelector> {
    let affinity = affinity.node_affinity.as_ref()?;
    affinity
        .required_during_scheduling_ignored_during_execution
        .as_ref()
}

/// Returns whether a term of the selector matches the node. An empty or malformed term matches none.
pub fn selects_node(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| {
        let labels = term.match_expressions.as_deref().unwrap_or_default();
        let fields = term.match_fields.as_deref().unwrap_or_default();
        !(labels.is_empty() && fields.is_empty())
            && labels.iter().all(|wanted| matches_label(wanted, node))
            && fields.iter().all(|wanted| matches_field(wanted, node))
    })
}

fn matches_label(wanted: &NodeSelectorRequirement, node: &Node) -> bool {
    let value = label(node, &wanted.key);
    let values = wanted.values.as_deref().unwrap_or_default();
    let is_listed = value.is_some_and(|value| values.contains(value));
    let compare_with = |bound: &str| Some(value?.parse::<i64>().ok()?.cmp(&bound.parse().ok()?));

    match (wanted.operator.as_str(), values) {
        ("In", [_, ..]) => is_listed,
        ("NotIn", [_, ..]) => !is_listed,
        ("Exists", []) => value.is_some(),
        ("DoesNotExist", []) => value.is_none(),
        ("Gt", [bound]) => compare_with(bound).is_some_and(|order| order.is_gt()),
        ("Lt", [bound]) => compare_with(bound).is_some_and(|order| order.is_lt()),
        _ => false,
    }
}

fn matches_field(wanted: &NodeSelectorRequirement, node: &Node) -> bool {
    let values = wanted.values.as_deref().unwrap_or_default();
    match (wanted.key.as_str(), wanted.operator.as_str(), values) {
        ("metadata.name", "In", [name]) => name == text(&node.metadata.name),
        ("metadata.name", "NotIn", [name]) => name != text(&node.metadata.name),
        _ => false,
    }
}

fn label<'a>(node: &'a Node, key: &str) -> Option<&'a String> {
    node.metadata.labels.as_ref()?.get(key)
}

fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}
