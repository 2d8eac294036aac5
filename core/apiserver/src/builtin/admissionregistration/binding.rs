//! MutatingAdmissionPolicyBinding and ValidatingAdmissionPolicyBinding.
//!
//! Sources: `ValidateValidatingAdmissionPolicyBinding` in
//! `pkg/apis/admissionregistration/validation/validation.go` and
//! `pkg/registry/admissionregistration/validatingadmissionpolicybinding/strategy.go`.

use super::matching;
use crate::{
    tables::{Column, Row},
    validation::{Errors, Field, name, selector::label_selector},
};
use std::collections::BTreeSet;

pub(super) const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("PolicyName", |row| row.text("spec.policyName"))
        .about("The policy that is bound."),
    Column::string("ParamRef", param_cell).about("The parameters of the policy."),
    Column::AGE,
];

pub(super) fn validate_mutating(spec: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    shared(spec, errors);
    matching::mutable_operations(&spec.get("matchResources"), errors);
}

pub(super) fn validate_validating(spec: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    shared(spec, errors);
    let actions = spec.get("validationActions");
    let mut seen = BTreeSet::new();
    for action in actions.items() {
        errors.optional_one_of(&action, &["Audit", "Deny", "Warn"]);
        if !seen.insert(action.text()) {
            errors.duplicate(&action);
        }
    }
    if seen.contains("Deny") && seen.contains("Warn") {
        errors.invalid(&actions, "must not contain both Deny and Warn");
    } else if seen.is_empty() {
        errors.required(&actions, "at least one validation action is required");
    }
}

fn shared(spec: &Field<'_>, errors: &mut Errors) {
    errors.required_format(&spec.get("policyName"), name::subdomain);
    if let Some(reference) = spec.get("paramRef").present() {
        let (name, selector) = (reference.get("name"), reference.get("selector"));
        errors.optional_format(&name, name::path_segment);
        label_selector(&selector, errors);
        if name.is_empty() && !selector.exists() {
            errors.required(&reference, "one of name or selector must be specified");
        } else if !name.is_empty() && selector.exists() {
            for field in [name, selector] {
                errors.forbidden(&field, "name and selector are mutually exclusive");
            }
        }
        errors.one_of(
            &reference.get("parameterNotFoundAction"),
            &["Deny", "Allow"],
        );
    }
    matching::match_resources(&spec.get("matchResources"), errors);
}

fn param_cell(row: Row<'_>) -> String {
    let reference = row.get("spec.paramRef");
    match reference.some("name") {
        Some(name) => format!("{}/{name}", reference.or("namespace", "*")),
        None if reference.has("selector") => reference.selector("selector"),
        None => "<unset>".to_owned(),
    }
}
