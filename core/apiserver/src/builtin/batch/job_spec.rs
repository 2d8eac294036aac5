//! The spec of a Job, which a CronJob has as a template.
//!
//! Source: `validateJobSpec` in `pkg/apis/batch/validation/validation.go`.

use super::indexes;
use crate::{
    builtin::{core::pod::template, rules::is_changed, workload},
    validation::{Errors, Field, name, reference},
};
use std::collections::BTreeSet;

const MAX_INDEXES: i64 = 100_000;
/// The limit of parallel and of failed indexes in a Job with more than [`MAX_INDEXES`] completions.
const MAX_INDEXES_OF_LARGE_JOB: i64 = 10_000;
const MAX_MANAGED_BY_BYTES: usize = 63;
const MAX_POLICY_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;
const MAX_INDEXES_BYTES: usize = 64 * 1024;
const ONLY_INDEXED: &str = "needs the completion mode Indexed";

pub(super) fn is_indexed(spec: &Field<'_>) -> bool {
    spec.get("completionMode").is("Indexed")
}

pub(super) fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    // Every number is a count or a duration.
    for (name, _) in spec.entries() {
        errors.not_negative(&spec.get(name));
    }
    let manager = spec.get("managedBy");
    if manager.exists() {
        reference::prefixed_path(&manager, errors);
        errors.max_bytes(&manager, MAX_MANAGED_BY_BYTES);
    }
    validate_mode(spec, errors);
    let (failure, success) = (spec.get("podFailurePolicy"), spec.get("successPolicy"));
    let rules = failure.get("rules");
    errors.max_items(&rules, MAX_POLICY_RULES);
    for rule in rules.items() {
        validate_failure_rule(spec, &rule, errors);
    }
    if success.exists() && is_indexed(spec) {
        validate_success_rules(&success.get("rules"), spec.get("completions").int(), errors);
    } else if success.exists() {
        errors.invalid(&success, ONLY_INDEXED);
    }
    let replacements: &[&str] = if failure.exists() {
        &["Failed"]
    } else {
        &["Failed", "TerminatingOrFailed"]
    };
    errors.optional_one_of(&spec.get("podReplacementPolicy"), replacements);
    workload::validate_template(spec, old, errors);
    let restart = spec.dig("template.spec.restartPolicy");
    match &*restart.text() {
        "" | "Always" => errors.required(&restart, "must be OnFailure or Never"),
        "OnFailure" if failure.exists() => {
            errors.invalid(&restart, "must be Never under a `podFailurePolicy`");
        }
        _ => errors.optional_one_of(&restart, &["OnFailure", "Never"]),
    }
}

fn validate_mode(spec: &Field<'_>, errors: &mut Errors) {
    let (mode, completions) = (spec.get("completionMode"), spec.get("completions"));
    let backoff = spec.get("backoffLimitPerIndex");
    let (failed, parallelism) = (spec.get("maxFailedIndexes"), spec.get("parallelism"));
    if failed.exists() && !backoff.exists() {
        errors.required(&backoff, "`maxFailedIndexes` needs it");
    }
    errors.optional_one_of(&mode, &["NonIndexed", "Indexed"]);
    if !mode.exists() || mode.is("NonIndexed") {
        for field in [backoff, failed].iter().filter(|field| field.exists()) {
            errors.invalid(field, ONLY_INDEXED);
        }
    }
    if !is_indexed(spec) {
        return;
    }
    match completions.number() {
        Some(completions) => errors.at_most(&failed, completions),
        None => errors.required(&completions, "an Indexed Job needs it"),
    }
    errors.at_most(&parallelism, MAX_INDEXES);
    errors.at_most(&failed, MAX_INDEXES);
    if completions.int() > MAX_INDEXES && backoff.exists() {
        if !failed.exists() {
            errors.required(
                &failed,
                &format!("more than {MAX_INDEXES} completions need it"),
            );
        }
        errors.at_most(&parallelism, MAX_INDEXES_OF_LARGE_JOB);
        errors.at_most(&failed, MAX_INDEXES_OF_LARGE_JOB);
    }
}

fn validate_failure_rule(spec: &Field<'_>, rule: &Field<'_>, errors: &mut Errors) {
    let action = rule.get("action");
    errors.one_of(&action, &["Count", "FailIndex", "FailJob", "Ignore"]);
    if action.is("FailIndex") && !spec.get("backoffLimitPerIndex").exists() {
        errors.invalid(&action, "needs `backoffLimitPerIndex`");
    }
    let (codes, conditions) = (rule.get("onExitCodes"), rule.get("onPodConditions"));
    if codes.exists() {
        validate_exit_codes(&spec.dig("template.spec"), &codes, errors);
    }
    errors.max_items(&conditions, MAX_POLICY_RULES);
    for pattern in conditions.items() {
        errors.format(&pattern.get("type"), name::qualified);
        errors.one_of(&pattern.get("status"), &["False", "True", "Unknown"]);
    }
    if codes.exists() != conditions.is_empty() {
        errors.invalid(rule, "must have either `onExitCodes` or `onPodConditions`");
    }
}

fn validate_exit_codes(pod: &Field<'_>, codes: &Field<'_>, errors: &mut Errors) {
    let (operator, container) = (codes.get("operator"), codes.get("containerName"));
    errors.one_of(&operator, &["In", "NotIn"]);
    let is_in = |list| {
        pod.get(list)
            .items()
            .any(|other| other.get("name").same(&container))
    };
    if container.exists() && !is_in("containers") && !is_in("initContainers") {
        errors.invalid(
            &container,
            "must name a container or init container of the template",
        );
    }
    let values = codes.get("values");
    let mut seen = BTreeSet::new();
    if values.is_empty() || !values.items().map(|value| value.int()).is_sorted() {
        errors.invalid(&values, "must be one or more codes in ascending order");
    }
    errors.max_items(&values, MAX_EXIT_CODES);
    for value in values.items() {
        if operator.is("In") && value.int() == 0 {
            errors.invalid(&value, "is not the exit code of a failure");
        }
        if !seen.insert(value.json()) {
            errors.duplicate(&value);
        }
    }
}

fn validate_success_rules(rules: &Field<'_>, completions: i64, errors: &mut Errors) {
    errors.require(rules);
    errors.max_items(rules, MAX_POLICY_RULES);
    for rule in rules.items() {
        let (count, set) = (rule.get("succeededCount"), rule.get("succeededIndexes"));
        errors.not_negative(&count);
        errors.at_most(&count, completions);
        if set.exists() {
            errors.max_bytes(&set, MAX_INDEXES_BYTES);
            let total = indexes::count(&set.text(), completions).unwrap_or_else(|fault| {
                errors.invalid(&set, fault);
                0
            });
            errors.at_most(&count, total);
        } else if !count.exists() {
            errors.required(&rule, "must have `succeededCount` or `succeededIndexes`");
        }
    }
}

/// Adds the warnings for an object that has the spec of a Job at `path`.
pub(super) fn warnings(
    new: &Field<'_>,
    old: Option<&Field<'_>>,
    path: &str,
    warnings: &mut Vec<String>,
) {
    workload::name_warning(new, old, warnings);
    if !is_changed(new, old, "metadata.generation") {
        return;
    }
    let spec = new.dig(path);
    if is_indexed(&spec)
        && spec.get("completions").int() > MAX_INDEXES
        && spec.get("parallelism").int() > MAX_INDEXES_OF_LARGE_JOB
    {
        warnings.push(format!("{path}: with so many completions and parallel pods, failures can make status.completedIndexes too large to store"));
    }
    template::warnings(&new.dig(path).get("template"), warnings);
}
