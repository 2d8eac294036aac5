//! On which nodes a DaemonSet wants a pod, as the scheduler would judge.

use crate::nodes::taints::{self, tolerates};
use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod,
    PodSpec, Toleration,
};
use kube::ResourceExt;

/// Whether a DaemonSet wants a pod on a node.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wants {
    Yes,
    /// None comes, but one that is there may stay.
    Stay,
    No,
}

/// The taints that daemons tolerate: key, effect.
const TOLERATED: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];

/// Adds the tolerations of daemons.
pub(crate) fn tolerate(spec: &mut PodSpec) {
    let network = ("node.kubernetes.io/network-unavailable", "NoSchedule");
    let more = (spec.host_network == Some(true)).then_some(network);
    let all = spec.tolerations.get_or_insert_default();
    for (key, effect) in TOLERATED.into_iter().chain(more) {
        let new = Toleration {
            key: Some(key.into()),
            operator: Some("Exists".into()),
            effect: Some(effect.into()),
            ..Default::default()
        };
        // One of the template with `tolerationSeconds` would have the daemon evicted.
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

/// Judges for a pod with this spec, which has the tolerations of daemons.
pub(crate) fn wants(spec: &PodSpec, node: &Node) -> Wants {
    if spec
        .node_name
        .as_ref()
        .is_some_and(|n| !n.is_empty() && *n != node.name_any())
        || !fits(spec, node)
    {
        return Wants::No;
    }
    let own = spec.tolerations.as_deref().unwrap_or(&[]);
    let stands = |effects: &[&str]| {
        let mut hard = taints::of(node)
            .iter()
            .filter(|t| effects.contains(&t.effect.as_str()));
        hard.all(|taint| own.iter().any(|t| tolerates(t, taint)))
    };
    if stands(&["NoExecute", "NoSchedule"]) {
        Wants::Yes
    } else if stands(&["NoExecute"]) {
        Wants::Stay
    } else {
        Wants::No
    }
}

/// Whether selector and affinity let the pod onto the node.
fn fits(spec: &PodSpec, node: &Node) -> bool {
    let selector = spec.node_selector.iter().flatten();
    let labels = node.labels();
    let affinity = spec
        .affinity
        .as_ref()
        .and_then(|a| a.node_affinity.as_ref());
    let required = affinity.and_then(|a| {
        a.required_during_scheduling_ignored_during_execution
            .as_ref()
    });
    let term = |t: &NodeSelectorTerm| {
        let expressions = t.match_expressions.as_deref().unwrap_or(&[]);
        let fields = t.match_fields.as_deref().unwrap_or(&[]);
        let name = node.name_any();
        !(expressions.is_empty() && fields.is_empty())
            && expressions
                .iter()
                .all(|r| meets(r, labels.get(&r.key).map(String::as_str)))
            && fields
                .iter()
                .all(|r| r.key == "metadata.name" && meets(r, Some(&name)))
    };
    selector.into_iter().all(|(k, v)| labels.get(k) == Some(v))
        && required.is_none_or(|r| r.node_selector_terms.iter().any(term))
}

fn meets(r: &NodeSelectorRequirement, has: Option<&str>) -> bool {
    let values = r.values.as_deref().unwrap_or(&[]);
    let listed = || has.is_some_and(|h| values.iter().any(|v| v == h));
    let numbers = || {
        Some((
            has?.parse::<i64>().ok()?,
            values.first()?.parse::<i64>().ok()?,
        ))
    };
    match r.operator.as_str() {
        "In" => listed(),
        "NotIn" => !listed(),
        "Exists" => has.is_some(),
        "DoesNotExist" => has.is_none(),
        "Gt" => numbers().is_some_and(|(has, limit)| has > limit),
        "Lt" => numbers().is_some_and(|(has, limit)| has < limit),
        _ => false,
    }
}

/// Ties a pod to one node, in a way that leaves the binding to the scheduler.
pub(crate) fn bind(spec: &mut PodSpec, node: &str) {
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

/// The node that a daemon is on, or is tied to.
pub(crate) fn target(pod: &Pod) -> Option<&str> {
    if let Some(node) = crate::pod_facts::node(pod) {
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
    fn daemons_run_where_they_fit_and_are_tolerated() {
        let mut spec = PodSpec::default();
        tolerate(&mut spec);
        assert_eq!(wants(&spec, &node(&[], None)), Wants::Yes);
        assert_eq!(
            wants(
                &spec,
                &node(
                    &[],
                    Some(("node.kubernetes.io/unschedulable", "NoSchedule"))
                )
            ),
            Wants::Yes
        );
        assert_eq!(
            wants(&spec, &node(&[], Some(("mine", "NoSchedule")))),
            Wants::Stay
        );
        assert_eq!(
            wants(&spec, &node(&[], Some(("mine", "NoExecute")))),
            Wants::No
        );
        spec.node_selector = Some([("disk".to_owned(), "ssd".to_owned())].into());
        assert_eq!(wants(&spec, &node(&[("disk", "hdd")], None)), Wants::No);
        assert_eq!(wants(&spec, &node(&[("disk", "ssd")], None)), Wants::Yes);
    }

    #[test]
    fn a_tied_pod_fits_its_node_alone() {
        let mut spec = PodSpec::default();
        bind(&mut spec, "a");
        assert_eq!(wants(&spec, &node(&[], None)), Wants::Yes);
        let pod = Pod {
            spec: Some(spec.clone()),
            ..Default::default()
        };
        assert_eq!(target(&pod), Some("a"));
        bind(&mut spec, "b");
        assert_eq!(wants(&spec, &node(&[], None)), Wants::No);
    }

    #[test]
    fn daemon_toleration_replaces_a_time_limited_one() {
        let mut expected = PodSpec::default();
        tolerate(&mut expected);
        let mut spec = expected.clone();
        spec.tolerations.as_mut().unwrap()[0].toleration_seconds = Some(60);
        tolerate(&mut spec);
        assert_eq!(spec, expected);
    }
}
