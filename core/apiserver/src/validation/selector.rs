//! Validates label selectors and other selectors of objects or nodes.
//!
//! Sources: `k8s.io/apimachinery/pkg/apis/meta/v1/validation/validation.go` and
//! `ValidateNodeSelector` in `pkg/apis/core/validation/validation.go`.

use super::{Errors, Field, metadata::labels, name};

/// Validates a `LabelSelector`. An absent one is valid.
pub(crate) fn label_selector(selector: &Field<'_>, errors: &mut Errors) {
    labels(&selector.get("matchLabels"), errors);
    for term in selector.get("matchExpressions").items() {
        expression(&term, false, true, errors);
    }
}

/// Validates one of a selector's `matchExpressions`. Node selectors can also compare numbers.
fn expression(term: &Field<'_>, numbers: bool, check_values: bool, errors: &mut Errors) {
    let (operator, values, key) = (term.get("operator"), term.get("values"), term.get("key"));
    match &*operator.text() {
        "In" | "NotIn" if values.is_empty() => errors.required(
            &values,
            "must be specified when `operator` is 'In' or 'NotIn'",
        ),
        "In" | "NotIn" => {}
        "Exists" | "DoesNotExist" if !values.is_empty() => errors.forbidden(
            &values,
            "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
        ),
        "Exists" | "DoesNotExist" => {}
        "Gt" | "Lt" if numbers && values.len() != 1 => errors.required(
            &values,
            "must be specified single value when `operator` is 'Lt' or 'Gt'",
        ),
        "Gt" | "Lt" if numbers => {}
        _ => errors.invalid(&operator, "not a valid selector operator"),
    }
    errors.faults(&key, name::qualified(&key.text()));
    for value in values.items().filter(|_| check_values) {
        errors.faults(&value, name::label_value(&value.text()));
    }
}

/// Returns whether a label selector matches a map of labels.
pub(crate) fn selects(selector: &Field<'_>, labels: &Field<'_>) -> bool {
    let entry = labels.indexed();
    let label = |key: &str| entry(key).present().map(|value| value.text());
    let wanted = selector.get("matchLabels");
    if !wanted
        .entries()
        .all(|(key, value)| label(key).as_deref() == Some(&*value.text()))
    {
        return false;
    }
    selector.get("matchExpressions").items().all(|term| {
        let found = label(&term.get("key").text());
        let values = term.get("values");
        let values = values.texts();
        let listed = found
            .as_ref()
            .is_some_and(|f| values.iter().any(|v| v == f));
        match &*term.get("operator").text() {
            "In" => listed,
            "NotIn" => !listed,
            "Exists" => found.is_some(),
            "DoesNotExist" => found.is_none(),
            _ => false,
        }
    })
}

/// Validates a `NodeSelector`.
pub(crate) fn node_selector(selector: &Field<'_>, errors: &mut Errors) {
    let terms = selector.get("nodeSelectorTerms");
    if terms.is_empty() {
        return errors.required(&terms, "must have at least one node selector term");
    }
    for term in terms.items() {
        node_selector_term(&term, true, errors);
    }
}

pub(crate) fn node_selector_term(term: &Field<'_>, check_values: bool, errors: &mut Errors) {
    for one in term.get("matchExpressions").items() {
        expression(&one, true, check_values, errors);
    }
    for one in term.get("matchFields").items() {
        let (operator, values, key) = (one.get("operator"), one.get("values"), one.get("key"));
        match &*operator.text() {
            "In" | "NotIn" if values.len() != 1 => errors.required(
                &values,
                "must be only one value when `operator` is 'In' or 'NotIn' for node field selector",
            ),
            "In" | "NotIn" => {}
            _ => errors.invalid(&operator, "not a valid selector operator"),
        }
        if key.text() == "metadata.name" {
            for value in values.items() {
                errors.faults(&value, name::subdomain(&value.text()));
            }
        } else {
            errors.invalid(&key, "not a valid field selector key");
        }
    }
}
