//! MutatingWebhookConfiguration and ValidatingWebhookConfiguration.
//!
//! Source: `validateValidatingWebhook` in
//! `pkg/apis/admissionregistration/validation/validation.go`.

use super::{
    Compiler, FAILURE_POLICIES, REINVOCATION_POLICIES, client_config, matching, review_versions,
};
use crate::{
    builtin::rules::is_changed,
    tables::Column,
    validation::{Errors, Field, name},
};
use std::collections::BTreeSet;

pub(super) const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::integer("Webhooks", |row| row.count("webhooks")).about("The number of webhooks."),
    Column::AGE,
];

pub(super) fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    if !is_changed(new, old, "webhooks") {
        return;
    }
    let mut before = old.into_iter().flat_map(|old| old.peek("webhooks").each());
    let mut seen = BTreeSet::new();
    for hook in new.get("webhooks").items() {
        webhook(&hook, errors);
        // Conditions that were stored unchecked must not block a new `caBundle`.
        if is_changed(&hook, before.next().as_ref(), "matchConditions") {
            matching::conditions(&hook.get("matchConditions"), &Compiler::new(false), errors);
        }
        review_versions(&hook.get("admissionReviewVersions"), errors);
        let name = hook.get("name");
        if !name.is_empty() && !seen.insert(name.text().into_owned()) {
            errors.duplicate(&name);
        }
    }
}

fn webhook(hook: &Field<'_>, errors: &mut Errors) {
    let [name, effects, timeout] =
        ["name", "sideEffects", "timeoutSeconds"].map(|field| hook.get(field));
    if errors.require(&name) {
        let faults = name::subdomain(&name.text());
        if !faults.is_empty() {
            errors.invalid(&name, faults.join(","));
        } else if name.text().split('.').count() < 3 {
            errors.invalid(
                &name,
                "should be a domain with at least three segments separated by dots",
            );
        }
    }
    hook.get("rules")
        .items()
        .for_each(|rule| matching::rule(&rule, errors));
    errors.optional_one_of(&hook.get("failurePolicy"), &FAILURE_POLICIES);
    if !effects.exists() {
        errors.required(&effects, "must specify one of None, NoneOnDryRun");
    }
    errors.optional_one_of(&effects, &["None", "NoneOnDryRun"]);
    if timeout
        .number()
        .is_some_and(|seconds| !(1..=30).contains(&seconds))
    {
        errors.invalid(
            &timeout,
            "the timeout value must be between 1 and 30 seconds",
        );
    }
    matching::selectors(hook, errors);
    errors.optional_one_of(&hook.get("reinvocationPolicy"), &REINVOCATION_POLICIES);
    client_config(&hook.get("clientConfig"), errors);
}
