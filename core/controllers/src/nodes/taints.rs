//! The taints that follow from a node's state.
//!
//! Source: `doNoScheduleTaintingPass` in
//! `pkg/controller/nodelifecycle/node_lifecycle_controller.go`.

use crate::conditions;
use k8s_openapi::{
    api::core::v1::{Node, NodeCondition, Taint},
    apimachinery::pkg::apis::meta::v1::Time,
};

pub(crate) const NOT_READY: &str = "node.kubernetes.io/not-ready";
pub(crate) const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
pub(crate) const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// The taints derived from a node's conditions: condition type, status and taint key.
const BY_CONDITION: [(&str, &str, &str); 6] = [
    ("Ready", "False", NOT_READY),
    ("Ready", "Unknown", UNREACHABLE),
    (
        "MemoryPressure",
        "True",
        "node.kubernetes.io/memory-pressure",
    ),
    ("DiskPressure", "True", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "True", "node.kubernetes.io/pid-pressure"),
    (
        "NetworkUnavailable",
        "True",
        "node.kubernetes.io/network-unavailable",
    ),
];
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";

pub(crate) fn taints_of(node: &Node) -> &[Taint] {
    node.spec
        .as_ref()
        .and_then(|s| s.taints.as_deref())
        .unwrap_or(&[])
}

fn conditions_of(node: &Node) -> &[NodeCondition] {
    node.status
        .as_ref()
        .and_then(|s| s.conditions.as_deref())
        .unwrap_or(&[])
}

/// Returns the status of the `Ready` condition, or `None` if the node has never reported it.
pub(crate) fn readiness(node: &Node) -> Option<&str> {
    conditions::find(conditions_of(node), "Ready").map(|c| c.status.as_str())
}

/// Returns whether a node has a `NoExecute` taint for being unready.
pub(crate) fn is_evicting(node: &Node) -> bool {
    let for_readiness = |t: &Taint| t.key == NOT_READY || t.key == UNREACHABLE;
    taints_of(node)
        .iter()
        .any(|t| t.effect == "NoExecute" && for_readiness(t))
}

/// Returns the taints that a node should have: those derived from its state, and any that others
/// added. With `evict`, an unready node also gets a `NoExecute` taint.
pub(crate) fn desired_taints(node: &Node, evict: bool, at: &Time) -> Vec<Taint> {
    let derived =
        |key: &str| key == UNSCHEDULABLE || BY_CONDITION.iter().any(|(_, _, k)| *k == key);
    let is_readiness_key = |key: &str| key == NOT_READY || key == UNREACHABLE;
    let is_managed = |t: &Taint| match t.effect.as_str() {
        "NoSchedule" => derived(&t.key),
        "NoExecute" => is_readiness_key(&t.key),
        _ => false,
    };
    let mut all: Vec<Taint> = taints_of(node)
        .iter()
        .filter(|t| !is_managed(t))
        .cloned()
        .collect();
    let mut add = |key: &str, effect: &str| {
        let existing = taints_of(node)
            .iter()
            .find(|t| t.key == key && t.effect == effect);
        all.push(existing.cloned().unwrap_or_else(|| Taint {
            key: key.into(),
            effect: effect.into(),
            time_added: Some(at.clone()),
            value: None,
        }));
    };
    if node.spec.as_ref().and_then(|s| s.unschedulable) == Some(true) {
        add(UNSCHEDULABLE, "NoSchedule");
    }
    for (kind, status, key) in BY_CONDITION {
        if conditions::find(conditions_of(node), kind).is_some_and(|c| c.status == status) {
            add(key, "NoSchedule");
            if evict && is_readiness_key(key) {
                add(key, "NoExecute");
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::at;
    use k8s_openapi::api::core::v1::{NodeSpec, NodeStatus};

    fn node(ready: &str, taints: &[(&str, &str)]) -> Node {
        let taint = |(key, effect): &(&str, &str)| Taint {
            key: (*key).into(),
            effect: (*effect).into(),
            time_added: Some(Time(at(1))),
            value: None,
        };
        Node {
            spec: Some(NodeSpec {
                taints: Some(taints.iter().map(taint).collect()),
                ..Default::default()
            }),
            status: Some(NodeStatus {
                conditions: Some(vec![NodeCondition {
                    type_: "Ready".into(),
                    status: ready.into(),
                    ..Default::default()
                }]),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn taints_follow_conditions_and_custom_taints_are_kept() {
        let custom = ("example.com/gpu", "NoSchedule");
        let taints_for = |n: &Node, evict| -> Vec<(String, String)> {
            desired_taints(n, evict, &Time(at(9)))
                .into_iter()
                .map(|t| (t.key, t.effect))
                .collect()
        };
        let text = |v: &[(&str, &str)]| {
            v.iter()
                .map(|(a, b)| ((*a).to_owned(), (*b).to_owned()))
                .collect::<Vec<_>>()
        };
        let gone = node("Unknown", &[custom, (NOT_READY, "NoExecute")]);
        assert_eq!(
            taints_for(&gone, true),
            text(&[
                custom,
                (UNREACHABLE, "NoSchedule"),
                (UNREACHABLE, "NoExecute")
            ])
        );
        assert_eq!(
            taints_for(&gone, false),
            text(&[custom, (UNREACHABLE, "NoSchedule")])
        );
        let back = node(
            "True",
            &[
                custom,
                (UNREACHABLE, "NoExecute"),
                (UNREACHABLE, "NoSchedule"),
            ],
        );
        assert_eq!(taints_for(&back, true), text(&[custom]));
        let still = node("Unknown", &[(UNREACHABLE, "NoExecute")]);
        let taint = desired_taints(&still, true, &Time(at(9))).pop().unwrap();
        assert_eq!(
            taint.time_added,
            Some(Time(at(1))),
            "a taint keeps its time"
        );
    }
}
