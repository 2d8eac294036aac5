//! The rules, selectors and conditions by which webhooks and policies select requests.
//!
//! Source: `validateMatchResources` in `pkg/apis/admissionregistration/validation/validation.go`.

use super::{Compiler, Role};
use crate::validation::{Errors, Field, name, selector::label_selector};
use luthier_object::status::FieldError;
use std::collections::BTreeSet;

const MAX_MATCH_CONDITIONS: usize = 64;

/// Validates a `MatchResources`. An absent one is valid.
pub(super) fn match_resources(all: &Field<'_>, errors: &mut Errors) {
    selectors(all, errors);
    for rules in [all.get("resourceRules"), all.get("excludeResourceRules")] {
        for named in rules.items() {
            let names = named.get("resourceNames");
            let mut seen = BTreeSet::new();
            for name in names.items() {
                errors.format(&name, name::path_segment);
                if !seen.insert(name.text()) {
                    errors.duplicate(&name);
                }
            }
            rule(&named, errors);
        }
    }
}

/// Rejects the operations of a `MatchResources` that have no object to mutate.
pub(super) fn mutable_operations(all: &Field<'_>, errors: &mut Errors) {
    const SUPPORTED: [&str; 4] = ["*", "CONNECT", "CREATE", "UPDATE"];
    let rules = all.get("resourceRules");
    for operation in rules.each().flat_map(|rule| rule.peek("operations").each()) {
        if !operation.is_in(&SUPPORTED) {
            errors.push(FieldError::not_supported(
                rules.path() + ".operations",
                operation.shown(),
                &SUPPORTED,
            ));
        }
    }
}

/// Validates the match policy and the selectors of a webhook or a `MatchResources`.
pub(super) fn selectors(parent: &Field<'_>, errors: &mut Errors) {
    errors.optional_one_of(&parent.get("matchPolicy"), &["Equivalent", "Exact"]);
    label_selector(&parent.get("namespaceSelector"), errors);
    label_selector(&parent.get("objectSelector"), errors);
}

pub(super) fn conditions(conditions: &Field<'_>, compiler: &Compiler, errors: &mut Errors) {
    if conditions.len() > MAX_MATCH_CONDITIONS {
        errors.too_many(conditions, MAX_MATCH_CONDITIONS);
    }
    let mut seen = BTreeSet::new();
    for condition in conditions.items() {
        compiler.validate(&condition.get("expression"), Role::Condition, errors);
        let name = condition.get("name");
        errors.required_format(&name, name::qualified);
        if !name.is_empty() && !seen.insert(name.text().into_owned()) {
            errors.duplicate(&name);
        }
    }
}

/// Validates a `RuleWithOperations`.
pub(super) fn rule(rule: &Field<'_>, errors: &mut Errors) {
    let (operations, versions) = (rule.get("operations"), rule.get("apiVersions"));
    wildcard_alone(&operations, "operations", errors);
    for operation in operations.items() {
        errors.optional_one_of(&operation, &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"]);
    }
    wildcard_alone(&rule.get("apiGroups"), "API groups", errors);
    wildcard_alone(&versions, "API versions", errors);
    for version in versions.items() {
        errors.require(&version);
    }
    resources(&rule.get("resources"), errors);
    errors.optional_one_of(&rule.get("scope"), &["*", "Cluster", "Namespaced"]);
}

/// Rejects an empty list, and `*` together with other values.
fn wildcard_alone(list: &Field<'_>, what: &str, errors: &mut Errors) {
    if errors.require(list) && list.len() > 1 && list.items().any(|item| item.is("*")) {
        errors.invalid(
            list,
            format!("if '*' is present, must not specify other {what}"),
        );
    }
}

/// Rejects entries that a wildcard covers. As in Kubernetes, only an earlier wildcard counts.
fn resources(resources: &Field<'_>, errors: &mut Errors) {
    errors.require(resources);
    let mut seen = BTreeSet::new();
    let mut ends_in_plain_name = false;
    for item in resources.items() {
        let text = item.text();
        if let Some((resource, subresource)) = text.split_once('/') {
            for wildcard in [format!("{resource}/*"), format!("*/{subresource}")] {
                if seen.contains(&*wildcard) {
                    errors.invalid(
                        &item,
                        format!("if '{wildcard}' is present, must not specify {text}"),
                    );
                }
            }
        } else if errors.require(&item) {
            ends_in_plain_name = text != "*";
        }
        seen.insert(text);
    }
    if resources.len() > 1 && seen.contains("*/*") {
        errors.invalid(
            resources,
            "if '*/*' is present, must not specify other resources",
        );
    }
    if ends_in_plain_name && seen.contains("*") {
        errors.invalid(
            resources,
            "if '*' is present, must not specify other resources without subresources",
        );
    }
}
