//! The quota usage of pods, and the matching of quota scopes.
//!
//! Source: `pkg/quota/v1/evaluator/core/pods.go`.

use crate::{pod_status::is_terminal, time::add_seconds};
use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{ResourceQuotaSpec, ScopedResourceSelectorRequirement},
    apimachinery::pkg::api::resource::Quantity,
};
use luthier_apimachinery::quantity::{self, Quantity as Amount};
use luthier_kube::{
    ParsedQuantity, TrimmedPod, TrimmedPodSpec, generation_changed,
    rules::{QosClass, Side, Totals},
};

/// Returns whether a pod counts against quota: it is not terminal or past its deletion grace
/// period.
pub(crate) fn is_charged(pod: &TrimmedPod, at: Timestamp) -> bool {
    !is_terminal(pod) && charged_until(pod).is_none_or(|end| at < end)
}

/// Returns the time at which a terminating pod stops counting. `QuotaV1Pod` adds the grace period
/// to the deletion timestamp, although that includes it already.
pub(super) fn charged_until(pod: &TrimmedPod) -> Option<Timestamp> {
    let deleted_at = pod.metadata.deletion_timestamp.as_ref()?.0;
    let grace = pod.metadata.deletion_grace_period_seconds?;
    Some(add_seconds(deleted_at, grace))
}

/// Returns the names of the resources that a quota limits.
pub(super) fn limited(spec: &ResourceQuotaSpec) -> impl Iterator<Item = &str> {
    spec.hard.iter().flatten().map(|(name, _)| name.as_str())
}

pub(super) fn number(count: usize) -> ParsedQuantity {
    ParsedQuantity::whole(i64::try_from(count).unwrap_or(i64::MAX))
}

pub(super) fn is_pod_resource(name: &str) -> bool {
    matches!(name, "pods" | "count/pods") || compute_resource(name).is_some()
}

/// Returns what admission charges for a pod, or `None` if pods do not use the resource `name`.
pub(super) fn of_pod(pod: &TrimmedPod, name: &str) -> Option<ParsedQuantity> {
    match name {
        "pods" | "count/pods" => Some(number(1)),
        _ => compute_usage(pod, name),
    }
}

/// Returns a pod's usage of `name`, such as `cpu`, `limits.memory` or `requests.example.com/gpu`.
/// Returns `None` if `name` is not a compute resource of pods.
pub(crate) fn compute_usage(pod: &TrimmedPod, name: &str) -> Option<ParsedQuantity> {
    let (side, resource) = compute_resource(name)?;
    let totals = pod.totals(Totals::QUOTA, side);
    Some(totals.get(resource).copied().unwrap_or_default())
}

/// Returns the quantities in a pod's spec that make up its usage of `name`.
pub(super) fn terms<'a>(pod: &'a TrimmedPod, name: &str) -> Vec<&'a Quantity> {
    let (Some(spec), Some((side, resource))) = (&pod.spec, compute_resource(name)) else {
        return vec![];
    };
    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    let all = spec
        .resources
        .iter()
        .chain(containers.flat_map(|c| &c.resources));
    let lists = all.filter_map(|resources| {
        if matches!(side, Side::Limits) {
            resources.limits.as_ref()
        } else {
            resources.requests.as_ref()
        }
    });
    lists.filter_map(|list| list.get(resource)).collect()
}

fn compute_resource(name: &str) -> Option<(Side, &str)> {
    let (side, resource) = match name.split_once('.') {
        Some(("requests", r)) => (Side::Requests, r),
        Some(("limits", r)) => (Side::Limits, r),
        _ if matches!(name, "cpu" | "memory" | "ephemeral-storage")
            || name.starts_with("hugepages-") =>
        {
            (Side::Requests, name)
        }
        _ => return None,
    };
    (resource != "storage").then_some((side, resource))
}

/// Returns whether an update of a pod can change its usage or its scopes.
/// [`when`](luthier_kube::ObjectsExt::when) adds the pod's deletion.
pub(super) fn has_changed(old: &TrimmedPod, new: &TrimmedPod) -> bool {
    let differs = |side| old.totals(Totals::QUOTA, side) != new.totals(Totals::QUOTA, side);
    generation_changed(old, new)
        || is_terminal(old) != is_terminal(new)
        || differs(Side::Requests)
        || differs(Side::Limits)
}

/// Returns whether an update of a pod lowers its usage of any resource.
pub(super) fn has_shrunk(old: &TrimmedPod, new: &TrimmedPod) -> bool {
    [Side::Requests, Side::Limits].into_iter().any(|side| {
        let after = new.totals(Totals::QUOTA, side);
        let mut before = old.totals(Totals::QUOTA, side).into_iter();
        before.any(|(resource, was)| after.get(resource).copied().unwrap_or_default() < was)
    })
}

/// Returns whether a pod matches all scopes of a quota.
pub(crate) fn matches_scopes(quota: &ResourceQuotaSpec, pod: &TrimmedPod) -> bool {
    scopes(quota).all(|(scope, term)| in_scope(pod, scope, term))
}

/// Returns a quota's scopes, each with its term if it comes from the selector.
pub(super) fn scopes(
    quota: &ResourceQuotaSpec,
) -> impl Iterator<Item = (&str, Option<&ScopedResourceSelectorRequirement>)> {
    let named = quota.scopes.iter().flatten().map(|scope| (&**scope, None));
    let terms = quota
        .scope_selector
        .iter()
        .flat_map(|s| &s.match_expressions)
        .flatten();
    named.chain(terms.map(|term| (&*term.scope_name, Some(term))))
}

/// Returns whether a scope's term selects an object of this class.
pub(super) fn selects(
    term: Option<&ScopedResourceSelectorRequirement>,
    class: Option<&String>,
) -> bool {
    let class = class.filter(|c| !c.is_empty());
    let listed = || term.is_some_and(|t| t.values.iter().flatten().any(|v| Some(v) == class));
    match term.map(|t| t.operator.as_str()) {
        Some("In") => listed(),
        Some("NotIn") => !listed(),
        Some("DoesNotExist") => class.is_none(),
        _ => class.is_some(),
    }
}

fn in_scope(pod: &TrimmedPod, scope: &str, by: Option<&ScopedResourceSelectorRequirement>) -> bool {
    let spec = pod.spec.as_ref();
    let has_deadline = spec.is_some_and(|s| s.active_deadline_seconds.is_some());
    match scope {
        "Terminating" => has_deadline,
        "NotTerminating" => !has_deadline,
        "BestEffort" => pod.qos_class() == QosClass::BestEffort,
        "NotBestEffort" => pod.qos_class() != QosClass::BestEffort,
        "PriorityClass" => selects(by, spec.and_then(|s| s.priority_class_name.as_ref())),
        "CrossNamespacePodAffinity" => has_cross_namespace_affinity(spec),
        _ => false,
    }
}

fn has_cross_namespace_affinity(spec: Option<&TrimmedPodSpec>) -> bool {
    let Some(affinity) = spec.and_then(|s| s.affinity.as_ref()) else {
        return false;
    };
    let (pod_affinity, anti_affinity) = (
        affinity.pod_affinity.as_ref(),
        affinity.pod_anti_affinity.as_ref(),
    );
    let required = [
        pod_affinity.and_then(|a| {
            a.required_during_scheduling_ignored_during_execution
                .as_ref()
        }),
        anti_affinity.and_then(|a| {
            a.required_during_scheduling_ignored_during_execution
                .as_ref()
        }),
    ];
    let preferred = [
        pod_affinity.and_then(|a| {
            a.preferred_during_scheduling_ignored_during_execution
                .as_ref()
        }),
        anti_affinity.and_then(|a| {
            a.preferred_during_scheduling_ignored_during_execution
                .as_ref()
        }),
    ];
    let preferred_terms = preferred
        .into_iter()
        .flatten()
        .flatten()
        .map(|w| &w.pod_affinity_term);
    let mut all = required
        .into_iter()
        .flatten()
        .flatten()
        .chain(preferred_terms);
    all.any(|t| {
        t.namespaces.as_ref().is_some_and(|n| !n.is_empty()) || t.namespace_selector.is_some()
    })
}

/// Returns `total` in the format of its first term that is not zero, as `Quantity.Add` does.
pub(super) fn in_format_of<'a>(
    terms: impl IntoIterator<Item = &'a Quantity>,
    total: ParsedQuantity,
) -> Amount {
    let mut terms = terms
        .into_iter()
        .filter_map(|term| quantity::parse(&term.0));
    let first = terms.find(|term| term.nano() != 0);
    first
        .unwrap_or(Amount::decimal(0, 0))
        .with_nano(total.to_nano())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_status::test_pods::pod;
    use k8s_openapi::api::core::v1::ResourceRequirements;
    use luthier_kube::TrimmedContainer;

    fn requesting(cpu: &str, policy: Option<&str>) -> TrimmedContainer {
        TrimmedContainer {
            restart_policy: policy.map(Into::into),
            resources: Some(ResourceRequirements {
                requests: Some([("cpu".to_owned(), Quantity(cpu.into()))].into()),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn pod_usage_is_the_larger_of_init_peak_and_container_sum() {
        let mut p = pod("a", "n", None);
        let spec = p.spec.as_mut().unwrap();
        spec.containers = vec![requesting("200m", None), requesting("300m", None)];
        spec.init_containers = Some(vec![
            requesting("100m", Some("Always")),
            requesting("1", None),
        ]);
        assert_eq!(
            compute_usage(&p, "requests.cpu"),
            Some(ParsedQuantity::milli(1100))
        );
        assert_eq!(
            compute_usage(&p, "limits.cpu"),
            Some(ParsedQuantity::default())
        );
        assert_eq!(compute_usage(&p, "services"), None);
    }

    #[test]
    fn best_effort_scope_matches_only_pods_without_requests() {
        let scoped = |s: &str| ResourceQuotaSpec {
            scopes: Some(vec![s.into()]),
            ..Default::default()
        };
        let mut p = pod("a", "n", None);
        assert!(
            matches_scopes(&scoped("BestEffort"), &p)
                && matches_scopes(&scoped("NotTerminating"), &p)
        );
        p.spec.as_mut().unwrap().containers = vec![requesting("1", None)];
        assert!(
            !matches_scopes(&scoped("BestEffort"), &p)
                && matches_scopes(&scoped("NotBestEffort"), &p)
        );
    }

    #[test]
    fn total_has_the_format_of_its_first_term_that_is_not_zero() {
        for (terms, expected) in [
            (["1", "500m"], "1500m"),
            (["1", "1"], "2"),
            (["1Gi", "512Mi"], "1536Mi"),
            (["64M", "64M"], "128M"),
            (["0", "1Gi"], "1Gi"),
            (["0", "0"], "0"),
        ] {
            let terms = terms.map(|term| Quantity(term.into()));
            let total = terms.iter().filter_map(ParsedQuantity::of).sum();
            assert_eq!(in_format_of(&terms, total).to_string(), expected);
        }
    }
}
