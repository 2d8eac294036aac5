//! Converts label selectors, inter-pod affinity, topology spread constraints and disruption
//! budgets.
//!
//! Sources: `k8s.io/kube-scheduler/framework/types.go` and
//! `pkg/scheduler/framework/plugins/podtopologyspread/common.go`.

use k8s_openapi::{
    api::{
        core::v1::{PodAffinityTerm, TopologySpreadConstraint},
        policy::v1::PodDisruptionBudget,
    },
    apimachinery::pkg::apis::meta::v1::LabelSelector,
};
use luthier_kube::{TrimmedPod, TrimmedPodSpec};
use luthier_sched::{
    AffinityTerm, DisruptionBudget, Operator, PodInfo, PodSelector, Requirement, SpreadConstraint,
    WeightedAffinityTerm,
};

/// Converts a label selector. A missing selector matches nothing, and an empty one matches all.
pub(crate) fn selector(selector: Option<&LabelSelector>) -> PodSelector {
    let Some(selector) = selector else {
        return PodSelector::none();
    };
    let equal = selector.match_labels.iter().flatten();
    let equal = equal.map(|(key, value)| Requirement::new(&**key, Operator::In, [&**value]));
    let others = selector.match_expressions.iter().flatten().map(|r| {
        let values = r.values.iter().flatten().map(|v| &**v);
        match &*r.operator {
            "In" => Requirement::new(&*r.key, Operator::In, values),
            "NotIn" => Requirement::new(&*r.key, Operator::NotIn, values),
            "Exists" => Requirement::new(&*r.key, Operator::Exists, values),
            "DoesNotExist" => Requirement::new(&*r.key, Operator::DoesNotExist, values),
            _ => Requirement::new(&*r.key, Operator::In, [] as [&str; 0]),
        }
    });
    PodSelector::new(equal.chain(others))
}

fn term(term: &PodAffinityTerm, namespace: &str) -> AffinityTerm {
    let pods = selector(term.label_selector.as_ref());
    let mut of = AffinityTerm::new(&*term.topology_key, namespace, pods);
    let named = term.namespaces.iter().flatten().map(|n| (&**n).into());
    let named: Vec<_> = named.collect();
    if !named.is_empty() || term.namespace_selector.is_some() {
        of.namespaces = named;
    }
    let labels = term.namespace_selector.as_ref();
    of.namespace_labels = labels.map(|s| selector(Some(s)));
    of
}

fn spread(constraint: &TopologySpreadConstraint, pod: &TrimmedPod) -> SpreadConstraint {
    let mut pods = selector(constraint.label_selector.as_ref());
    if constraint.label_selector.is_some() {
        let labels = pod.metadata.labels.as_ref();
        for key in constraint.match_label_keys.iter().flatten() {
            if let Some(value) = labels.and_then(|l| l.get(key)) {
                let same = Requirement::new(&**key, Operator::In, [&**value]);
                pods.requirements.push(same);
            }
        }
    }
    spread_by(constraint, pods)
}

/// Converts a default constraint, for pods that have none. Its selector is derived for each pod.
pub(crate) fn default_spread(constraint: &TopologySpreadConstraint) -> SpreadConstraint {
    spread_by(constraint, PodSelector::default())
}

fn spread_by(constraint: &TopologySpreadConstraint, pods: PodSelector) -> SpreadConstraint {
    let honors = |policy: &Option<String>, default| match policy.as_deref() {
        Some(policy) => policy == "Honor",
        None => default,
    };
    SpreadConstraint::new(constraint.max_skew.into(), &*constraint.topology_key, pods)
        .with_required(constraint.when_unsatisfiable == "DoNotSchedule")
        .with_min_domains(constraint.min_domains.unwrap_or(1).max(0) as usize)
        .with_node_inclusion(
            honors(&constraint.node_affinity_policy, true),
            honors(&constraint.node_taints_policy, false),
        )
}

/// Converts a PodDisruptionBudget.
pub(crate) fn budget(of: &PodDisruptionBudget) -> DisruptionBudget {
    let spec = of.spec.as_ref().and_then(|s| s.selector.as_ref());
    let status = of.status.as_ref();
    let disrupted = status.and_then(|s| s.disrupted_pods.as_ref());
    let disrupted = disrupted
        .into_iter()
        .flatten()
        .map(|(name, _)| (&**name).into());
    let allowed = status.and_then(|s| s.disruptions_allowed).unwrap_or(0);
    let namespace = of.metadata.namespace.as_deref().unwrap_or_default();
    DisruptionBudget::new(namespace, selector(spec), allowed.into()).with_disrupted_pods(disrupted)
}

/// Adds the pod's affinity, anti-affinity and spread constraints, and whether it is terminating.
pub(crate) fn with_pod_constraints(
    mut info: PodInfo,
    pod: &TrimmedPod,
    spec: &TrimmedPodSpec,
) -> PodInfo {
    let namespace = info.namespace.clone();
    let affinity = spec.affinity.as_ref();
    if let Some(pod_affinity) = affinity.and_then(|a| a.pod_affinity.as_ref()) {
        let required = pod_affinity
            .required_during_scheduling_ignored_during_execution
            .iter();
        for t in required.flatten() {
            info = info.with_affinity(term(t, &namespace));
        }
        let preferred = pod_affinity
            .preferred_during_scheduling_ignored_during_execution
            .iter();
        for t in preferred.flatten() {
            let preferred_term = term(&t.pod_affinity_term, &namespace);
            info = info.with_preferred_affinity(WeightedAffinityTerm::new(
                t.weight.into(),
                preferred_term,
            ));
        }
    }
    if let Some(anti_affinity) = affinity.and_then(|a| a.pod_anti_affinity.as_ref()) {
        let required = anti_affinity
            .required_during_scheduling_ignored_during_execution
            .iter();
        for t in required.flatten() {
            info = info.with_anti_affinity(term(t, &namespace));
        }
        let preferred = anti_affinity
            .preferred_during_scheduling_ignored_during_execution
            .iter();
        for t in preferred.flatten() {
            let preferred_term = term(&t.pod_affinity_term, &namespace);
            info = info.with_preferred_affinity(WeightedAffinityTerm::new(
                -i64::from(t.weight),
                preferred_term,
            ));
        }
    }
    for constraint in spec.topology_spread_constraints.iter().flatten() {
        info = info.with_spread(spread(constraint, pod));
    }
    info
}
