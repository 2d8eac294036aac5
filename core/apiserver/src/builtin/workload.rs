//! Rules that the kinds with a pod template share.
//!
//! Source: `pkg/apis/apps/validation/validation.go`.

use crate::{
    builtin::{core::pod::template, rules::is_changed},
    extend::Context,
    request::Write,
    validation::{Errors, Field, name, selector},
};
use luthier_object::tree::Tree;

/// Validates a selector, if present, and returns whether it can be evaluated.
pub(super) fn is_valid_selector(selector: &Field<'_>, errors: &mut Errors) -> bool {
    let count = errors.0.len();
    selector::label_selector(selector, errors);
    errors.0.len() == count
}

/// Requires that `spec.selector` selects the template. An absent selector selects nothing.
pub(super) fn selects_template(spec: &Field<'_>, errors: &mut Errors) {
    let selector = spec.get("selector");
    let labels = spec.dig("template.metadata.labels");
    if !selector.exists() || !selector::selects(&selector, &labels) {
        errors.invalid(&labels, "`selector` does not match template `labels`");
    }
}

/// Validates a count or a percentage, if present, and returns its number.
pub(super) fn count_or_percent(field: &Field<'_>, errors: &mut Errors) -> i64 {
    if field.number().is_some() || !field.exists() {
        errors.not_negative(field);
        return field.int();
    }
    errors.format(field, name::percent);
    percent(field)
        .or_else(|| field.text().parse().ok())
        .unwrap_or(0)
}

/// Like [`count_or_percent`], for a part of the pods, which is at most all of them.
pub(super) fn portion(field: &Field<'_>, errors: &mut Errors) -> i64 {
    if percent(field).is_some_and(|percent| percent > 100) {
        errors.invalid(field, "must be at most 100%");
    }
    count_or_percent(field, errors)
}

fn percent(field: &Field<'_>) -> Option<i64> {
    let text = field.text();
    let digits = text
        .strip_suffix('%')
        .filter(|_| name::percent(&text).is_empty())?;
    Some(digits.parse().unwrap_or(i64::MAX))
}

/// Drops the fields of `spec.template` whose features are off.
pub(super) fn prepare(_: &Context, write: &Write<'_>, new: &mut Tree) {
    template::drop_disabled(new, write.old, &["spec", "template"]);
}

/// Adds the warnings for a new name, and for `spec.template` in a new generation.
pub(super) fn warnings(new: &Field<'_>, old: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    name_warning(new, old, warnings);
    if is_changed(new, old, "metadata.generation") {
        template::warnings(&new.dig("spec.template"), warnings);
    }
}

pub(super) fn name_warning(new: &Field<'_>, old: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    let faults = name::label(&new.dig("metadata.name").text());
    if old.is_none() && !faults.is_empty() {
        let faults = faults.join("; ");
        warnings.push(format!("metadata.name: becomes part of the pods' host names, so a DNS label is recommended: {faults}"));
    }
}

/// Validates the pod template in `spec`, given the old spec.
pub(super) fn validate_template(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    template::validate(
        &spec.get("template"),
        old.map(|old| old.get("template")).as_ref(),
        errors,
    );
}

/// Requires a template whose pods run until they are deleted.
pub(super) fn validate_long_running(spec: &Field<'_>, errors: &mut Errors) {
    errors.optional_one_of(&spec.dig("template.spec.restartPolicy"), &["Always"]);
    let deadline = spec.dig("template.spec.activeDeadlineSeconds");
    if deadline.exists() {
        errors.forbidden(&deadline, "is not supported for pods that are kept running");
    }
}

/// Validates a status, in which every number is a count. `parts` are the kind's subsets of
/// `replicas`, besides the ready and the available ones.
pub(super) fn validate_status(
    new: &Field<'_>,
    old: Option<&Field<'_>>,
    parts: &[&str],
    errors: &mut Errors,
) {
    let status = new.get("status");
    for (name, _) in status.entries() {
        errors.not_negative(&status.get(name));
    }
    let parts = parts.iter().chain(&["readyReplicas", "availableReplicas"]);
    let bounds = parts.map(|part| (*part, "replicas"));
    for (part, whole) in bounds.chain([("availableReplicas", "readyReplicas")]) {
        if status.get(part).int() > status.get(whole).int() {
            errors.invalid(&status.get(part), format!("must not exceed status.{whole}"));
        }
    }
    let collisions = status.get("collisionCount");
    if collisions.number() < old.and_then(|old| old.dig("status.collisionCount").number()) {
        errors.invalid_as(&collisions, collisions.int(), "must not decrease");
    }
}
