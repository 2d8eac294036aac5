//! What the pods of a namespace use, in the words of a ResourceQuota.

use crate::pod_facts::is_over;
use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{
        Container, Pod, PodSpec, ResourceQuotaSpec, ScopedResourceSelectorRequirement,
    },
    apimachinery::pkg::api::resource::Quantity,
};
use luthier_kube::Amount;
use std::collections::BTreeMap;

type Quantities = Option<BTreeMap<String, Quantity>>;

/// Whether a pod still uses what it asked for.
pub(crate) fn counts(pod: &Pod, at: Timestamp) -> bool {
    !is_over(pod)
        && pod
            .metadata
            .deletion_timestamp
            .as_ref()
            .is_none_or(|t| t.0 >= at)
}

/// How much of `name` (`cpu`, `limits.memory`, `requests.example.com/gpu`) a pod uses; nothing if a quota counts no such thing of pods.
pub(crate) fn of_pod(pod: &Pod, name: &str) -> Option<Amount> {
    let (limits, resource) = match name.split_once('.') {
        Some(("requests", r)) => (false, r),
        Some(("limits", r)) => (true, r),
        _ if matches!(name, "cpu" | "memory" | "ephemeral-storage")
            || name.starts_with("hugepages-") =>
        {
            (false, name)
        }
        _ => return None,
    };
    if resource == "storage" {
        return None;
    }
    let spec = pod.spec.as_ref()?;
    let pick = |r: &Quantities| {
        r.as_ref()
            .and_then(|r| r.get(resource))
            .and_then(Amount::of)
    };
    let whole = spec
        .resources
        .as_ref()
        .and_then(|r| pick(if limits { &r.limits } else { &r.requests }));
    let of = |c: &Container| {
        // During a resize a container holds the larger of what it has and what it asks for.
        let statuses = pod.status.iter().flat_map(|s| {
            s.container_statuses
                .iter()
                .chain(&s.init_container_statuses)
        });
        let has = statuses
            .flatten()
            .filter(|s| s.name == c.name)
            .flat_map(|s| &s.resources);
        let amounts = c.resources.iter().chain(has);
        let amounts = amounts.filter_map(|r| pick(if limits { &r.limits } else { &r.requests }));
        amounts.max().unwrap_or_default()
    };
    Some(whole.unwrap_or_else(|| together(spec, of)) + pick(&spec.overhead).unwrap_or_default())
}

/// All containers and sidecars together, or the largest step of the start (KEP-753).
fn together(spec: &PodSpec, of: impl Fn(&Container) -> Amount) -> Amount {
    let (mut sidecars, mut start) = (Amount::default(), Amount::default());
    for c in spec.init_containers.iter().flatten() {
        if c.restart_policy.as_deref() == Some("Always") {
            sidecars = sidecars + of(c);
            start = start.max(sidecars);
        } else {
            start = start.max(sidecars + of(c));
        }
    }
    start.max(sidecars + spec.containers.iter().map(of).sum())
}

/// Whether a quota's scopes take in a pod.
pub(crate) fn covers(quota: &ResourceQuotaSpec, pod: &Pod) -> bool {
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

fn in_scope(pod: &Pod, scope: &str, by: Option<&ScopedResourceSelectorRequirement>) -> bool {
    let spec = pod.spec.as_ref();
    let ends = spec.is_some_and(|s| s.active_deadline_seconds.is_some());
    let best_effort = || {
        if let Some(class) = pod.status.as_ref().and_then(|s| s.qos_class.as_ref()) {
            return class == "BestEffort";
        }
        let asks = |c: &Container| {
            let r = c.resources.as_ref();
            r.is_some_and(|r| {
                r.requests
                    .iter()
                    .chain(&r.limits)
                    .any(|q| q.contains_key("cpu") || q.contains_key("memory"))
            })
        };
        spec.is_none_or(|s| {
            !s.containers
                .iter()
                .chain(s.init_containers.iter().flatten())
                .any(asks)
        })
    };
    match scope {
        "Terminating" => ends,
        "NotTerminating" => !ends,
        "BestEffort" => best_effort(),
        "NotBestEffort" => !best_effort(),
        "PriorityClass" => selects(by, spec.and_then(|s| s.priority_class_name.as_ref())),
        "CrossNamespacePodAffinity" => crosses(spec),
        _ => false,
    }
}

fn crosses(spec: Option<&PodSpec>) -> bool {
    let Some(affinity) = spec.and_then(|s| s.affinity.as_ref()) else {
        return false;
    };
    let (with, apart) = (
        affinity.pod_affinity.as_ref(),
        affinity.pod_anti_affinity.as_ref(),
    );
    let required = [
        with.and_then(|a| {
            a.required_during_scheduling_ignored_during_execution
                .as_ref()
        }),
        apart.and_then(|a| {
            a.required_during_scheduling_ignored_during_execution
                .as_ref()
        }),
    ];
    let preferred = [
        with.and_then(|a| {
            a.preferred_during_scheduling_ignored_during_execution
                .as_ref()
        }),
        apart.and_then(|a| {
            a.preferred_during_scheduling_ignored_during_execution
                .as_ref()
        }),
    ];
    let wished = preferred
        .into_iter()
        .flatten()
        .flatten()
        .map(|w| &w.pod_affinity_term);
    let mut all = required.into_iter().flatten().flatten().chain(wished);
    all.any(|t| {
        t.namespaces.as_ref().is_some_and(|n| !n.is_empty()) || t.namespace_selector.is_some()
    })
}

/// An amount in the shortest words: `1500m`, `2Gi`, `7`.
pub(crate) fn quantity(amount: Amount, name: &str) -> Quantity {
    if amount != Amount::whole(amount.to_whole()) {
        return Quantity(format!("{}m", amount.to_milli()));
    }
    let whole = amount.to_whole();
    let bytes = ["memory", "storage", "hugepages"]
        .iter()
        .any(|w| name.contains(w));
    let units = [("Ti", 40), ("Gi", 30), ("Mi", 20), ("Ki", 10)];
    let fits = units
        .iter()
        .find(|(_, bits)| bytes && whole != 0 && whole % (1 << bits) == 0);
    Quantity(match fits {
        Some((unit, bits)) => format!("{}{unit}", whole >> bits),
        None => whole.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_facts::examples::pod;
    use k8s_openapi::api::core::v1::ResourceRequirements;

    fn asks(cpu: &str, policy: Option<&str>) -> Container {
        Container {
            restart_policy: policy.map(Into::into),
            resources: Some(ResourceRequirements {
                requests: Some([("cpu".to_owned(), Quantity(cpu.into()))].into()),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn a_pod_uses_the_larger_of_its_start_and_its_run() {
        let mut p = pod("a", "n", None);
        let spec = p.spec.as_mut().unwrap();
        spec.containers = vec![asks("200m", None), asks("300m", None)];
        spec.init_containers = Some(vec![asks("100m", Some("Always")), asks("1", None)]);
        assert_eq!(of_pod(&p, "requests.cpu"), Some(Amount::milli(1100)));
        assert_eq!(of_pod(&p, "limits.cpu"), Some(Amount::default()));
        assert_eq!(of_pod(&p, "services"), None);
    }

    #[test]
    fn scopes_choose_pods() {
        let scoped = |s: &str| ResourceQuotaSpec {
            scopes: Some(vec![s.into()]),
            ..Default::default()
        };
        let mut p = pod("a", "n", None);
        assert!(covers(&scoped("BestEffort"), &p) && covers(&scoped("NotTerminating"), &p));
        p.spec.as_mut().unwrap().containers = vec![asks("1", None)];
        assert!(!covers(&scoped("BestEffort"), &p) && covers(&scoped("NotBestEffort"), &p));
    }

    #[test]
    fn amounts_are_written_short() {
        assert_eq!(quantity(Amount::milli(1500), "cpu").0, "1500m");
        assert_eq!(quantity(Amount::whole(2), "cpu").0, "2");
        assert_eq!(
            quantity(Amount::whole(3 << 29), "limits.memory").0,
            "1536Mi"
        );
        assert_eq!(quantity(Amount::default(), "memory").0, "0");
    }
}
