//! ResourceQuotas.
//!
//! Sources: `ValidateResourceQuota` in `pkg/apis/core/validation/validation.go` and
//! `pkg/registry/core/resourcequota/strategy.go`.

use super::resources::{self, amount_of, resource_name};
use crate::{
    builtin::Rules,
    extend::Resource,
    tables::{Column, Row},
    validation::{Errors, Field},
};
use luthier_object::kinds::Kind;
use std::{collections::BTreeSet, sync::Arc};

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

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Request", |row| usage(row, false))
        .about("The usage and quota of requests and of object counts."),
    Column::string("Limit", |row| usage(row, true)).about("The usage and quota of limits."),
    Column::AGE,
];

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::of_spec(validate)
        .with_warnings(warnings)
        .resource(kind, COLUMNS)
        .with_status(Rules::new(validate_status))
}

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

fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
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
        scope_term(spec, &terms, &term, &counted, errors);
    }
    let named = |t: Field<'_>| t.get("scopeName").text().into_owned().into();
    conflicts(
        &terms,
        &terms.items().map(named).collect::<Vec<_>>(),
        errors,
    );
    if let Some(old) = old {
        let before = old.get("scopes");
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
        errors.invalid(&operator, format!("must be 'Exists' for the scope {name}"));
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

fn validate_status(new: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    let status = new.get("status");
    amounts(&status.get("hard"), errors);
    amounts(&status.get("used"), errors);
}

fn warnings(new: &Field<'_>, old: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    if old.is_some() {
        return;
    }
    let hard = new.dig("spec.hard");
    for resource in ["cpu", "memory", "storage", "ephemeral-storage"] {
        let [mut request, limit] = ["requests", "limits"].map(|list| format!("{list}.{resource}"));
        if matches!(resource, "cpu" | "memory") && !hard.get(&request).exists() {
            request = resource.into();
        }
        let (low, high) = (hard.get(&request), hard.get(&limit));
        if high.exists() && low.nano() > high.nano() {
            let (low, high) = (low.text(), high.text());
            warnings.push(format!(
                "ResourceQuota {request} ({low}) should be less than {limit} ({high})"
            ));
        }
    }
}

fn usage(row: Row<'_>, of_limits: bool) -> String {
    let mut hard = row.entries("status.hard");
    hard.retain(|(name, _)| name.starts_with("limits.") == of_limits);
    let used = |name: &str| row.get("status.used").key(name).or("", "0");
    Vec::from_iter(
        hard.iter()
            .map(|(name, hard)| format!("{name}: {}/{hard}", used(name))),
    )
    .join(", ")
}
