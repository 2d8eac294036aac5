//! Validates ResourceQuotas and LimitRanges.

use super::{
    field::{Errors, Field},
    name,
    resources::{self, amount, amount_of, resource_name},
};
use std::collections::BTreeSet;

const POD_SCOPES: [&str; 6] = [
    "Terminating",
    "NotTerminating",
    "BestEffort",
    "NotBestEffort",
    "PriorityClass",
    "CrossNamespacePodAffinity",
];
const CONFLICTS: [[&str; 2]; 2] = [
    ["BestEffort", "NotBestEffort"],
    ["Terminating", "NotTerminating"],
];

fn is_scope(scope: &str) -> bool {
    POD_SCOPES.contains(&scope) || scope == "VolumeAttributesClass"
}

/// Returns whether a scope can apply to a resource.
fn fits(scope: &str, resource: &str) -> bool {
    let pods = matches!(resource, "pods" | "count/pods");
    let compute = matches!(
        resource,
        "cpu" | "memory" | "limits.cpu" | "limits.memory" | "requests.cpu" | "requests.memory"
    );
    let claims = matches!(
        resource,
        "persistentvolumeclaims" | "count/persistentvolumeclaims" | "requests.storage"
    );
    match scope {
        "BestEffort" => pods,
        "VolumeAttributesClass" => claims,
        _ => !POD_SCOPES.contains(&scope) || pods || compute,
    }
}

fn amounts(list: &Field<'_>, errors: &mut Errors) {
    for (resource, value) in list.entries() {
        resource_name(&value, resource, errors);
        if !resource.contains('/') && !resources::is_standard_for_quota(resource) {
            errors.invalid_as(&value, resource, "must be a standard resource for quota");
        }
        amount_of(&value, resource, errors);
    }
}

pub(super) fn quota(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let spec = new.get("spec");
    let hard = spec.get("hard");
    amounts(&hard, errors);
    let mut counted: Vec<&str> = hard.entries().map(|(name, _)| name).collect();
    counted.retain(|name| resources::is_standard_for_quota(name));
    let scopes = spec.get("scopes");
    for scope in scopes.texts() {
        if !is_scope(&scope) {
            errors.invalid(&scopes, "unsupported scope");
        }
        for _ in counted.iter().filter(|name| !fits(&scope, name)) {
            errors.invalid(&scopes, "unsupported scope applied to resource");
        }
    }
    conflicts(&scopes, &scopes.texts(), errors);
    let selector = spec.get("scopeSelector");
    let terms = selector.get("matchExpressions");
    for term in terms.items() {
        scope_term(&spec, &terms, &term, &counted, errors);
    }
    let named = |t: Field<'_>| t.get("scopeName").text().into_owned().into();
    conflicts(
        &scopes,
        &terms.items().map(named).collect::<Vec<_>>(),
        errors,
    );
    if let Some(old) = old {
        let before = old.get("spec");
        let before = before.get("scopes");
        let set = |s: &Field<'_>| {
            s.texts()
                .iter()
                .map(|s| s.to_string())
                .collect::<BTreeSet<_>>()
        };
        if set(&scopes) != set(&before) {
            errors.invalid_as(&scopes, scopes.shown_or_null(), "field is immutable");
        }
    }
}

fn conflicts(scopes: &Field<'_>, named: &[std::borrow::Cow<'_, str>], errors: &mut Errors) {
    for pair in CONFLICTS {
        if pair.iter().all(|scope| named.iter().any(|n| n == scope)) {
            errors.invalid_as(scopes, scopes.shown_or_null(), "conflicting scopes");
        }
    }
}

/// Validates a term of a scope selector. Messages name the list, not the term.
fn scope_term(
    spec: &Field<'_>,
    terms: &Field<'_>,
    term: &Field<'_>,
    counted: &[&str],
    errors: &mut Errors,
) {
    let path = terms.path();
    let called = |field: &str| format!("{path}.{field}");
    let (scope_path, operator_path) = (called("scopeName"), called("operator"));
    let values_path = called("values");
    let (scope, operator) = (term.get("scopeName"), term.get("operator"));
    let (scope, operator) = (scope.called(&scope_path), operator.called(&operator_path));
    let values = term.get("values");
    let values = values.called(&values_path);
    let name = scope.text();
    if !is_scope(&name) {
        errors.invalid(&scope, "unsupported scope");
    }
    for _ in counted.iter().filter(|resource| !fits(&name, resource)) {
        let shown = spec.get("scopeSelector").shown();
        errors.invalid_as(terms, shown, "unsupported scope applied to resource");
    }
    let only_exists = POD_SCOPES.contains(&&*name) && name != "PriorityClass";
    if only_exists && operator.text() != "Exists" {
        errors.invalid(
            &operator,
            "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity",
        );
    }
    match &*operator.text() {
        "In" | "NotIn" if values.is_empty() => errors.required(
            &values,
            "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector",
        ),
        "Exists" | "DoesNotExist" if !values.is_empty() => errors.invalid(
            &values,
            "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector",
        ),
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        _ => errors.invalid(&operator, "not a valid selector operator"),
    }
}

pub(super) fn quota_status(new: &Field<'_>, errors: &mut Errors) {
    let status = new.get("status");
    amounts(&status.get("hard"), errors);
    amounts(&status.get("used"), errors);
}

pub(super) fn limit_range(object: &Field<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    let mut kinds = BTreeSet::new();
    for limit in spec.get("limits").items() {
        let kind = limit.get("type");
        let faults = name::qualified(&kind.text());
        let known = ["Pod", "Container", "PersistentVolumeClaim"].contains(&&*kind.text());
        if faults.is_empty() && !known && !kind.text().contains('/') {
            errors.invalid(&kind, "must be a standard limit type or fully qualified");
        }
        errors.faults(&kind, faults);
        if !kinds.insert(kind.text().into_owned()) {
            errors.duplicate(&kind);
        }
        one_limit(&limit, &kind.text(), errors);
    }
}

fn one_limit(limit: &Field<'_>, kind: &str, errors: &mut Errors) {
    let mut names = BTreeSet::new();
    for list in [
        "max",
        "min",
        "default",
        "defaultRequest",
        "maxLimitRequestRatio",
    ] {
        let target = limit.get(list);
        if kind == "Pod" && list.starts_with("default") {
            if !target.is_empty() {
                errors.forbidden(&target, "may not be specified when `type` is 'Pod'");
            }
            continue;
        }
        for (resource, value) in target.entries() {
            match kind {
                "Pod" | "Container" => {
                    resources::container_resource_name(&value, resource, errors);
                }
                _ => drop(resource_name(&value, resource, errors)),
            }
            names.insert(resource.to_owned());
        }
    }
    let (min, max) = (limit.get("min"), limit.get("max"));
    if kind == "PersistentVolumeClaim"
        && !min.get("storage").exists()
        && !max.get("storage").exists()
    {
        errors.required(
            &limit.get("limits"),
            "either minimum or maximum storage value is required, but neither was provided",
        );
    }
    for name in names {
        compare(limit, kind, &name, errors);
    }
}

fn compare(limit: &Field<'_>, kind: &str, name: &str, errors: &mut Errors) {
    let lists = ["min", "max", "default", "defaultRequest"].map(|list| limit.get(list));
    let [min, max, default, request] = lists.each_ref().map(|list| {
        let found = list.entries().find(|(k, _)| *k == name);
        found.map(|(_, v)| v)
    });
    let (default, request) = match kind {
        "Pod" => (None, None),
        _ => (default, request),
    };
    // Checks that `a` does not exceed `b`. The other arguments select the value, path and names in
    // the error.
    let mut check = |a: &Option<Field<'_>>, b: &Option<Field<'_>>, shown_first, at_first, names| {
        let (Some(a), Some(b)) = (a, b) else { return };
        let (Some(first), Some(second)) = (amount(a), amount(b)) else {
            return;
        };
        if first.nano() > second.nano() {
            let (is, than): (&str, &str) = names;
            let detail = format!(
                "{is} value {} is greater than {than} value {}",
                a.text(),
                b.text()
            );
            let shown = if shown_first { a } else { b };
            errors.invalid_as(if at_first { a } else { b }, shown.text(), detail);
        }
    };
    check(&min, &max, true, true, ("min", "max"));
    check(&min, &request, false, false, ("min", "default request"));
    check(&request, &max, true, true, ("default request", "max"));
    check(
        &request,
        &default,
        true,
        true,
        ("default request", "default limit"),
    );
    check(&min, &default, true, false, ("min", "default"));
    check(&default, &max, false, true, ("default", "max"));
    let ratios = limit.get("maxLimitRequestRatio");
    let Some((_, ratio)) = ratios.entries().find(|(k, _)| *k == name) else {
        return;
    };
    let Some(most) = amount(&ratio).map(|a| a.nano() as f64 / 1e9) else {
        return;
    };
    let text = ratio.text();
    if most < 1.0 {
        errors.invalid(&ratio, format!("ratio {text} is less than 1"));
    }
    if let (Some(min), Some(max)) = (min.and_then(|m| amount(&m)), max.and_then(|m| amount(&m))) {
        let widest = max.nano() as f64 / min.nano() as f64;
        if most > widest {
            let detail = format!("ratio {text} is greater than max/min = {widest:.6}");
            errors.invalid(&ratio, detail);
        }
    }
}
