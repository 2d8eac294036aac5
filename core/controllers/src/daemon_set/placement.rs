//! The nodes on which a DaemonSet should run a pod, by the scheduler's rules.
//!
//! Source: `NodeShouldRunDaemonPod` in `pkg/controller/daemon/daemon_controller.go`.

use crate::nodes::taints;
use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec,
    Toleration,
};
use kube::ResourceExt;
use luthier_kube::{
    TrimmedPod,
    rules::{missing_node_label, required_node_affinity, selects_node, tolerates},
};

/// The eligibility of a node for a DaemonSet's pod.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Eligibility {
    Eligible,
    /// No pod is created, but an existing one keeps running.
    KeepExisting,
    Ineligible,
}

/// The taints that every daemon pod tolerates: key and effect.
const TOLERATED: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];

/// Adds the tolerations that every daemon pod has.
pub(crate) fn add_daemon_tolerations(spec: &mut PodSpec) {
    let network = ("node.kubernetes.io/network-unavailable", "NoSchedule");
    let host_network_only = (spec.host_network == Some(true)).then_some(network);
    let all = spec.tolerations.get_or_insert_default();
    for (key, effect) in TOLERATED.into_iter().chain(host_network_only) {
        let new = Toleration {
            key: Some(key.into()),
            operator: Some("Exists".into()),
            effect: Some(effect.into()),
            ..Default::default()
        };
        // Overwrite the template's own toleration: its `tolerationSeconds` would get the pod
        // evicted.
        let same = |t: &&mut Toleration| {
            (&t.key, &t.operator, &t.effect) == (&new.key, &new.operator, &new.effect)
        };
        let mut found = false;
        for toleration in all.iter_mut().filter(same) {
            (*toleration, found) = (new.clone(), true);
        }
        if !found {
            all.push(new);
        }
    }
}

/// Returns the eligibility of `node`. `spec` must already have the daemon tolerations.
pub(crate) fn eligibility(spec: &PodSpec, node: &Node) -> Eligibility {
    if spec
        .node_name
        .as_ref()
        .is_some_and(|n| !n.is_empty() && *n != node.name_any())
        || !matches_node_affinity(spec, node)
    {
        return Eligibility::Ineligible;
    }
    let tolerations = spec.tolerations.as_deref().unwrap_or(&[]);
    let tolerates_all = |effects: &[&str]| {
        let mut hard = taints::taints_of(node)
            .iter()
            .filter(|t| effects.contains(&t.effect.as_str()));
        hard.all(|taint| tolerations.iter().any(|t| tolerates(t, taint)))
    };
    if tolerates_all(&["NoExecute", "NoSchedule"]) {
        Eligibility::Eligible
    } else if tolerates_all(&["NoExecute"]) {
        Eligibility::KeepExisting
    } else {
        Eligibility::Ineligible
    }
}

/// Returns whether the node satisfies the pod's node selector and required node affinity.
fn matches_node_affinity(spec: &PodSpec, node: &Node) -> bool {
    missing_node_label(spec, node).is_none()
        && required_node_affinity(spec).is_none_or(|required| selects_node(required, node))
}

/// Pins a pod to one node through node affinity, which leaves the binding to the scheduler.
pub(crate) fn pin_to_node(spec: &mut PodSpec, node: &str) {
    let only = NodeSelector {
        node_selector_terms: vec![NodeSelectorTerm {
            match_expressions: None,
            match_fields: Some(vec![NodeSelectorRequirement {
                key: "metadata.name".into(),
                operator: "In".into(),
                values: Some(vec![node.to_owned()]),
            }]),
        }],
    };
    let affinity: &mut Affinity = spec.affinity.get_or_insert_default();
    let affinity: &mut NodeAffinity = affinity.node_affinity.get_or_insert_default();
    affinity.required_during_scheduling_ignored_during_execution = Some(only);
}

/// Returns the node that a daemon pod is bound or pinned to.
pub(crate) fn target_node(pod: &TrimmedPod) -> Option<&str> {
    if let Some(node) = crate::pod_status::node(pod) {
        return Some(node);
    }
    let affinity = pod
        .spec
        .as_ref()?
        .affinity
        .as_ref()?
        .node_affinity
        .as_ref()?;
    let terms = &affinity
        .required_during_scheduling_ignored_during_execution
        .as_ref()?
        .node_selector_terms;
    let fields = terms.iter().flat_map(|t| t.match_fields.iter().flatten());
    let mut names = fields.filter(|f| f.key == "metadata.name" && f.operator == "In");
    names.next()?.values.as_ref()?.first().map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::{NodeSpec, Taint};

    fn node(labels: &[(&str, &str)], taint: Option<(&str, &str)>) -> Node {
        let mut n = Node {
            spec: Some(NodeSpec {
                taints: taint.map(|(key, effect)| {
                    vec![Taint {
                        key: key.into(),
                        effect: effect.into(),
                        ..Default::default()
                    }]
                }),
                ..Default::default()
            }),
            ..Default::default()
        };
        n.metadata.name = Some("a".into());
        n.metadata.labels = Some(
            labels
                .iter()
                .map(|(k, v)| ((*k).into(), (*v).into()))
                .collect(),
        );
        n
    }

    #[test]
    fn node_eligibility_follows_selector_and_taints() {
        let mut spec = PodSpec::default();
        add_daemon_tolerations(&mut spec);
        assert_eq!(eligibility(&spec, &node(&[], None)), Eligibility::Eligible);
        assert_eq!(
            eligibility(
                &spec,
                &node(
                    &[],
                    Some(("node.kubernetes.io/unschedulable", "NoSchedule"))
                )
            ),
            Eligibility::Eligible
        );
        assert_eq!(
            eligibility(&spec, &node(&[], Some(("mine", "NoSchedule")))),
            Eligibility::KeepExisting
        );
        assert_eq!(
            eligibility(&spec, &node(&[], Some(("mine", "NoExecute")))),
            Eligibility::Ineligible
        );
        spec.node_selector = Some([("disk".to_owned(), "ssd".to_owned())].into());
        assert_eq!(
            eligibility(&spec, &node(&[("disk", "hdd")], None)),
            Eligibility::Ineligible
        );
        assert_eq!(
            eligibility(&spec, &node(&[("disk", "ssd")], None)),
            Eligibility::Eligible
        );
    }

    #[test]
    fn pinned_pod_is_eligible_only_for_its_node() {
        let mut spec = PodSpec::default();
        pin_to_node(&mut spec, "a");
        assert_eq!(eligibility(&spec, &node(&[], None)), Eligibility::Eligible);
        let pod = k8s_openapi::api::core::v1::Pod {
            spec: Some(spec.clone()),
            ..Default::default()
        };
        assert_eq!(target_node(&TrimmedPod::from(pod)), Some("a"));
        pin_to_node(&mut spec, "b");
        assert_eq!(
            eligibility(&spec, &node(&[], None)),
            Eligibility::Ineligible
        );
    }

    #[test]
    fn daemon_toleration_replaces_a_time_limited_one() {
        let mut expected = PodSpec::default();
        add_daemon_tolerations(&mut expected);
        let mut spec = expected.clone();
        spec.tolerations.as_mut().unwrap()[0].toleration_seconds = Some(60);
        add_daemon_tolerations(&mut spec);
        assert_eq!(spec, expected);
    }
}
