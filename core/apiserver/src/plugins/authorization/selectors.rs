//! The field and label selectors of an access review.
//!
//! Source: `pkg/registry/authorization/util/helpers.go`.

use crate::{
    plugins::access::strings,
    request::Selector,
    validation::{Errors, Field, name},
};
use luthier_object::{
    status::FieldError,
    tree::{NodeId, Tree},
};

pub(super) const FIELDS: &str = "fieldSelector";
pub(super) const LABELS: &str = "labelSelector";

/// Returns a selector in the syntax of a query. What cannot be used is left out, which widens the
/// request, and is described in `ignored`.
pub(super) fn read(review: &Tree, which: &str, ignored: &mut Vec<String>) -> String {
    let Some(at) = review.path(&["spec", "resourceAttributes", which]) else {
        return String::new();
    };
    let mut terms = Vec::new();
    let raw = review.text(at, &["rawSelector"]);
    if !raw.is_empty() {
        let parsed = if which == LABELS {
            Selector::parse(&raw, "")
        } else {
            Selector::parse("", &raw)
        };
        terms.push(parsed.is_ok().then(|| raw.into_owned()));
    }
    if let Some(list) = review.get(at, "requirements") {
        terms.extend(review.items(list).map(|at| term(review, at, which)));
    }
    let usable = Vec::from_iter(terms.iter().filter_map(Option::as_deref));
    if usable.len() < terms.len() {
        let extent = if usable.is_empty() {
            "ignored"
        } else {
            "partially ignored"
        };
        ignored.push(format!(
            "spec.resourceAttributes.{which} {extent} due to parse error"
        ));
    }
    usable.join(",")
}

fn term(review: &Tree, at: NodeId, which: &str) -> Option<String> {
    let key = review.text(at, &["key"]);
    let values = strings(review, at, "values");
    let escape = |value: &str| {
        value
            .replace('\\', r"\\")
            .replace(',', r"\,")
            .replace('=', r"\=")
    };
    Some(
        match (which, &*review.text(at, &["operator"]), &values[..]) {
            _ if key.contains([',', '=', '!', '\\']) => return None,
            (FIELDS, "In", [value]) => format!("{key}={}", escape(value)),
            (FIELDS, "NotIn", [value]) => format!("{key}!={}", escape(value)),
            (LABELS, "In", _) => format!("{key} in ({})", values.join(",")),
            (LABELS, "NotIn", _) => format!("{key} notin ({})", values.join(",")),
            (LABELS, "Exists", _) => key.into_owned(),
            (LABELS, "DoesNotExist", _) => format!("!{key}"),
            _ => return None,
        },
    )
}

pub(super) fn validate(review: &Tree) -> Vec<FieldError> {
    let Some(at) = review.path(&["spec", "resourceAttributes"]) else {
        return Vec::new();
    };
    let attributes = Field::at(review, at, "spec.resourceAttributes");
    let mut errors = Errors::default();
    for which in [FIELDS, LABELS] {
        let selector = attributes.get(which);
        let (raw, requirements) = (selector.get("rawSelector"), selector.get("requirements"));
        match (raw.text().is_empty(), requirements.is_empty()) {
            (false, false) => {
                errors.invalid(&raw, "may not be specified together with requirements");
            }
            (true, true) if selector.exists() => errors.required(
                &requirements,
                "a selector needs requirements or a rawSelector",
            ),
            _ => {}
        }
        for requirement in requirements.items() {
            validate_requirement(&requirement, which, &mut errors);
        }
    }
    errors.0
}

/// An unknown operator is valid, because the sender may be of a later version.
fn validate_requirement(requirement: &Field<'_>, which: &str, errors: &mut Errors) {
    let (key, values) = (requirement.get("key"), requirement.get("values"));
    if which == FIELDS && key.text().is_empty() {
        errors.required(&key, "must be specified");
    }
    match (&*requirement.get("operator").text(), values.is_empty()) {
        ("In" | "NotIn", true) => errors.required(&values, "must be specified for In and NotIn"),
        ("Exists" | "DoesNotExist", false) => {
            errors.forbidden(&values, "must be empty for Exists and DoesNotExist");
        }
        _ => {}
    }
    if which == LABELS {
        errors.faults(&key, name::qualified(&key.text()));
        for value in values.items() {
            errors.faults(&value, name::label_value(&value.text()));
        }
    }
}
