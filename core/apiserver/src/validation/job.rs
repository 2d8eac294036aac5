//! Validates Jobs and CronJobs.

use super::{
    cron,
    field::{Errors, Field},
    internal,
    name::{self, is_label},
    pod,
    reference::prefixed_path,
    selector::label_selector,
    workload,
};
use crate::status::{BadValue, FieldError, FieldErrorKind};
use std::collections::BTreeSet;

const COMPLETIONS_SOFT_LIMIT: i64 = 100_000;
const MAX_ABOVE_SOFT_LIMIT: i64 = 10_000;
const MAX_MANAGED_BY_BYTES: usize = 63;
const MAX_POLICY_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;
const MAX_INDEXES_BYTES: usize = 64 * 1024;
const MAX_CRON_JOB_NAME_BYTES: usize = 52;

/// The labels that identify a Job's pods: the key, and whether the value is the Job's UID (or else
/// its name).
pub(crate) const LABELS: [(&str, bool); 4] = [
    ("controller-uid", true),
    ("job-name", false),
    ("batch.kubernetes.io/controller-uid", true),
    ("batch.kubernetes.io/job-name", false),
];

pub(super) fn job(job: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let (metadata, spec) = (job.get("metadata"), job.get("spec"));
    generated_selector(job, old, errors);
    checked_spec(&spec, errors);
    let completions = spec.get("completions").number().unwrap_or(0);
    let name = metadata.get("name");
    let last = format!("{}-{}", name.text(), completions - 1);
    if is_indexed(&spec) && completions > 0 && !is_label(&last) {
        let detail = format!("will not able to create pod with invalid DNS label: {last}");
        errors.invalid(&name, detail);
    }
}

fn generated_selector(job: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let (metadata, spec) = (job.get("metadata"), job.get("spec"));
    let selector = spec.get("selector");
    if spec.get("manualSelector").flag() || !selector.exists() {
        return;
    }
    let own = |by_uid| metadata.get(if by_uid { "uid" } else { "name" });
    if own(true).is_empty() {
        errors.required(&own(true), "");
    }
    let template = spec.get("template");
    let of_template = template.get("metadata");
    let labels = of_template.get("labels");
    // Jobs created by old servers have only the first two labels.
    let count = match old.is_some_and(|old| !has_new_labels(old)) {
        true => 2,
        false => LABELS.len(),
    };
    for (key, by_uid) in &LABELS[..count] {
        let (is, want) = (labels.get(key), own(*by_uid));
        if !is.exists() {
            let detail = format!("must be '{}'", want.text());
            errors.push(FieldError::required(
                format!("{}[{key}]", labels.path()),
                detail,
            ));
        } else if is.text() != want.text() {
            let path = format!("{}[{key}]", labels.path());
            let shown = BadValue::plain(labels.json());
            let detail = format!("must be '{}'", want.text());
            errors.push(FieldError::invalid(path, shown, detail));
        }
    }
    let matched = selector.get("matchLabels").entries().all(|(key, value)| {
        let label = LABELS[..count].iter().find(|(k, _)| *k == key);
        label.is_some_and(|(_, by_uid)| own(*by_uid).text() == value.text())
    });
    if !matched {
        errors.invalid(&selector, "`selector` not auto-generated");
    }
}

fn has_new_labels(job: &Field<'_>) -> bool {
    let spec = job.get("spec");
    let template = spec.get("template");
    let metadata = template.get("metadata");
    let labels = metadata.get("labels");
    LABELS[2..].iter().all(|(key, _)| labels.get(key).exists())
}

fn is_indexed(spec: &Field<'_>) -> bool {
    spec.get("completionMode").text() == "Indexed"
}

fn checked_spec(spec: &Field<'_>, errors: &mut Errors) {
    job_spec(spec, errors);
    let selector = spec.get("selector");
    let before = errors.0.len();
    match selector.exists() {
        true => label_selector(&selector, errors),
        false => errors.required(&selector, ""),
    }
    if errors.0.len() == before || !selector.exists() {
        workload::matches(&selector, &spec.get("template"), errors);
    }
}

fn job_spec(spec: &Field<'_>, errors: &mut Errors) {
    let most = |field: &str, most: i64| {
        let target = spec.get(field);
        target.number().is_some_and(|n| n > most)
    };
    for field in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        errors.not_negative(&spec.get(field));
    }
    let (per_index, failed) = (
        spec.get("backoffLimitPerIndex"),
        spec.get("maxFailedIndexes"),
    );
    let (completions, parallelism) = (spec.get("completions"), spec.get("parallelism"));
    if failed.exists() && !per_index.exists() {
        errors.required(&per_index, "when maxFailedIndexes is specified");
    }
    let manager = spec.get("managedBy");
    if manager.exists() {
        prefixed_path(&manager, errors);
        if manager.text().len() > MAX_MANAGED_BY_BYTES {
            errors.too_long(&manager, MAX_MANAGED_BY_BYTES);
        }
    }
    let mode = spec.get("completionMode");
    if mode.exists() && !matches!(&*mode.text(), "NonIndexed" | "Indexed") {
        errors.not_supported(&mode, &["NonIndexed", "Indexed"]);
    }
    if is_indexed(spec) {
        if !completions.exists() {
            errors.required(&completions, "when completion mode is Indexed");
        }
        if most("parallelism", COMPLETIONS_SOFT_LIMIT) {
            let detail = format!(
                "must be less than or equal to {COMPLETIONS_SOFT_LIMIT} when completion mode is Indexed"
            );
            errors.invalid(&parallelism, detail);
        }
        if completions
            .number()
            .is_some_and(|c| most("maxFailedIndexes", c))
        {
            errors.invalid(&failed, "must be less than or equal to completions");
        }
        if most("maxFailedIndexes", COMPLETIONS_SOFT_LIMIT) {
            let detail = format!("must be less than or equal to {COMPLETIONS_SOFT_LIMIT}");
            errors.invalid(&failed, detail);
        }
        if most("completions", COMPLETIONS_SOFT_LIMIT) && per_index.exists() {
            if !failed.exists() {
                let detail =
                    format!("must be specified when completions is above {COMPLETIONS_SOFT_LIMIT}");
                errors.required(&failed, &detail);
            }
            for field in ["parallelism", "maxFailedIndexes"] {
                if most(field, MAX_ABOVE_SOFT_LIMIT) {
                    let detail = format!(
                        "must be less than or equal to {MAX_ABOVE_SOFT_LIMIT} when completions are above {COMPLETIONS_SOFT_LIMIT} and used with backoff limit per index"
                    );
                    errors.invalid(&spec.get(field), detail);
                }
            }
        }
    } else if !mode.exists() || mode.text() == "NonIndexed" {
        for target in [&per_index, &failed] {
            if target.exists() {
                errors.invalid(target, "requires indexed completion mode");
            }
        }
    }
    let failures = spec.get("podFailurePolicy");
    if failures.exists() {
        failure_policy(spec, &failures, errors);
    }
    let success = spec.get("successPolicy");
    if success.exists() && !is_indexed(spec) {
        let shown = internal::show(&success, "batch.SuccessPolicy");
        errors.invalid_as(&success, shown, "requires indexed completion mode");
    } else if success.exists() {
        success_policy(&success, completions.number().unwrap_or(0), errors);
    }
    let replacement = spec.get("podReplacementPolicy");
    let known: &[&str] = match failures.exists() {
        true => &["Failed"],
        false => &["Failed", "TerminatingOrFailed"],
    };
    if replacement.exists() && !known.contains(&&*replacement.text()) {
        errors.not_supported(&replacement, known);
    }
    let template = spec.get("template");
    pod::template(&template, errors);
    let pod = template.get("spec");
    let restart = pod.get("restartPolicy");
    match &*restart.text() {
        "" | "Always" => errors.required(&restart, r#"valid values: "OnFailure", "Never""#),
        "Never" => {}
        "OnFailure" if failures.exists() => errors.invalid(
            &restart,
            r#"only "Never" is supported when podFailurePolicy is specified"#,
        ),
        "OnFailure" => {}
        _ => errors.not_supported(&restart, &["OnFailure", "Never"]),
    }
}

/// Rejects a value that is missing or not in `values`. Both errors list the supported values.
fn known(target: &Field<'_>, values: &[&str], errors: &mut Errors) {
    if target.is_empty() {
        let all: Vec<String> = values.iter().map(|v| format!("{v:?}")).collect();
        errors.required(target, &format!("valid values: [{}]", all.join(" ")));
    } else if !values.contains(&&*target.text()) {
        errors.not_supported(target, values);
    }
}

fn failure_policy(spec: &Field<'_>, policy: &Field<'_>, errors: &mut Errors) {
    let rules = policy.get("rules");
    if rules.len() > MAX_POLICY_RULES {
        errors.too_many(&rules, MAX_POLICY_RULES);
    }
    let template = spec.get("template");
    let pod = template.get("spec");
    let (own, init) = (pod.get("containers"), pod.get("initContainers"));
    let names: BTreeSet<String> = own
        .items()
        .chain(init.items())
        .map(|c| c.get("name").text().into_owned())
        .collect();
    for rule in rules.items() {
        let action = rule.get("action");
        let per_index = spec.get("backoffLimitPerIndex");
        if action.text() == "FailIndex" && !per_index.exists() {
            errors.invalid(&action, "requires the backoffLimitPerIndex to be set");
        }
        known(
            &action,
            &["Count", "FailIndex", "FailJob", "Ignore"],
            errors,
        );
        let (codes, conditions) = (rule.get("onExitCodes"), rule.get("onPodConditions"));
        if codes.exists() {
            exit_codes(&codes, &names, errors);
        }
        if conditions.len() > MAX_POLICY_RULES {
            errors.too_many(&conditions, MAX_POLICY_RULES);
        }
        for pattern in conditions.items() {
            let kind = pattern.get("type");
            errors.faults(&kind, name::qualified(&kind.text()));
            known(
                &pattern.get("status"),
                &["False", "True", "Unknown"],
                errors,
            );
        }
        let detail = match (codes.exists(), !conditions.is_empty()) {
            (true, true) => "specifying both OnExitCodes and OnPodConditions is not supported",
            (false, false) => "specifying one of OnExitCodes and OnPodConditions is required",
            _ => continue,
        };
        wrong(&rule, detail, errors);
    }
}

/// Records an error without a value.
fn wrong(target: &Field<'_>, detail: &str, errors: &mut Errors) {
    let kind = FieldErrorKind::Invalid;
    errors.push(FieldError::new(kind, target.path(), None, detail));
}

fn exit_codes(codes: &Field<'_>, names: &BTreeSet<String>, errors: &mut Errors) {
    let operator = codes.get("operator");
    known(&operator, &["In", "NotIn"], errors);
    let container = codes.get("containerName");
    if container.exists() && !names.contains(&*container.text()) {
        errors.invalid(
            &container,
            "must be one of the container or initContainer names in the pod template",
        );
    }
    let values = codes.get("values");
    if values.is_empty() {
        let shown = BadValue::plain(values.json());
        errors.invalid_as(&values, shown, "at least one value is required");
    } else if values.len() > MAX_EXIT_CODES {
        errors.too_many(&values, MAX_EXIT_CODES);
    }
    let mut seen = BTreeSet::new();
    for value in values.items() {
        if operator.text() == "In" && value.number() == Some(0) {
            errors.invalid(&value, "must not be 0 for the In operator");
        }
        if !seen.insert(value.number()) {
            errors.duplicate(&value);
        }
    }
    if !values.items().map(|v| v.number()).is_sorted() {
        errors.invalid(&values, "must be ordered");
    }
}

fn success_policy(policy: &Field<'_>, completions: i64, errors: &mut Errors) {
    let rules = policy.get("rules");
    if rules.is_empty() {
        let detail = "at least one rules must be specified when the successPolicy is specified";
        errors.required(&rules, detail);
    }
    if rules.len() > MAX_POLICY_RULES {
        errors.too_many(&rules, MAX_POLICY_RULES);
    }
    for rule in rules.items() {
        let (count, indexes) = (rule.get("succeededCount"), rule.get("succeededIndexes"));
        if !count.exists() && !indexes.exists() {
            let detail = "at least one of succeededCount or succeededIndexes must be specified";
            errors.required(&rule, detail);
        }
        let mut total = 0;
        if indexes.exists() {
            if indexes.text().len() > MAX_INDEXES_BYTES {
                errors.too_long(&indexes, MAX_INDEXES_BYTES);
            }
            match indexes_of(&indexes.text(), completions) {
                Ok(all) => total = all.iter().map(|(from, to)| to - from + 1).sum(),
                Err(e) => errors.invalid(&indexes, format!("error parsing succeededIndexes: {e}")),
            }
        }
        errors.not_negative(&count);
        let over = |most: i64| count.number().is_some_and(|c| c > most);
        if over(completions) {
            let detail = format!(
                "must be less than or equal to {completions} (the number of specified completions)"
            );
            errors.invalid(&count, detail);
        }
        if indexes.exists() && over(total) {
            let detail = format!(
                "must be less than or equal to {total} (the number of indexes in the specified succeededIndexes field)"
            );
            errors.invalid(&count, detail);
        }
    }
}

/// Parses index ranges such as `1,3-5`.
fn indexes_of(text: &str, completions: i64) -> Result<Vec<(i64, i64)>, String> {
    let mut all: Vec<(i64, i64)> = Vec::new();
    let number = |part: &str| {
        let bad = || format!("cannot convert string to integer for index: {part:?}");
        match part.parse::<i64>() {
            Ok(n) if n >= completions => Err(format!("too large index: {part:?}")),
            other => other.map_err(|_| bad()),
        }
    };
    let order = |a: i64, b: i64| format!("non-increasing order, previous: {a}, current: {b}");
    for interval in text.split(',').filter(|_| !text.is_empty()) {
        let parts: Vec<&str> = interval.split('-').collect();
        let (from, to) = match parts[..] {
            [one] => (number(one)?, number(one)?),
            [from, to] => (number(from)?, number(to)?),
            _ => {
                return Err(format!(
                    "the fragment {interval:?} violates the requirement that an index interval can have at most two parts separated by '-'"
                ));
            }
        };
        if parts.len() == 2 && from >= to {
            return Err(order(from, to));
        }
        match all.last() {
            Some((_, last)) if *last >= from => return Err(order(*last, from)),
            _ => all.push((from, to)),
        }
    }
    Ok(all)
}

pub(super) fn job_update(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    job(new, Some(old), errors);
    let (spec, before) = (new.get("spec"), old.get("spec"));
    // Kubernetes validates the spec twice here, and reports its errors twice.
    checked_spec(&spec, errors);
    let completions = spec.get("completions");
    let was = before.get("completions");
    if !is_indexed(&spec) {
        errors.unchanged(&completions, &was);
    } else if completions.exists()
        && !completions.same(&was)
        && completions.number() != spec.get("parallelism").number()
    {
        errors.invalid(
            &completions,
            "can only be modified in tandem with spec.parallelism",
        );
    }
    errors.unchanged_as(&spec.get("selector"), &before.get("selector"), "");
    template_update(new, old, errors);
    let field = spec.get("completionMode");
    errors.unchanged(&field, &before.get("completionMode"));
    for (name, of) in [
        ("podFailurePolicy", "batch.PodFailurePolicy"),
        ("backoffLimitPerIndex", ""),
        ("managedBy", ""),
        ("successPolicy", "batch.SuccessPolicy"),
    ] {
        let (new, old) = (spec.get(name), before.get(name));
        if !new.same(&old) {
            let shown = match (new.exists(), of) {
                (false, _) => BadValue::plain("null"),
                (true, "") => new.shown(),
                (true, of) => internal::show(&new, of),
            };
            errors.invalid_as(&new, shown, "field is immutable");
        }
    }
}

/// Validates an update of the template. It is immutable, except for the scheduling constraints and
/// resources of a suspended Job.
fn template_update(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    let (spec, before) = (new.get("spec"), old.get("spec"));
    let (template, was) = (spec.get("template"), before.get("template"));
    let status = old.get("status");
    let idle = !status.get("startTime").exists() || is_true(&status, "Suspended");
    let idle = idle && status.get("active").number().unwrap_or(0) == 0;
    if !(idle && before.get("suspend").flag()) {
        if !template.same(&was) {
            let shown = internal::show(&template, "core.PodTemplateSpec");
            errors.invalid_as(&template, shown, "field is immutable");
        }
        return;
    }
    let (pod, was) = (template.get("spec"), was.get("spec"));
    let (near, was_near) = (pod.get("affinity"), was.get("affinity"));
    let same = |name| near.get(name).same(&was_near.get(name));
    let keeps_near = same("podAffinity") && same("podAntiAffinity");
    if !keeps_near || kept(&pod) != kept(&was) {
        let shown = internal::show(&pod, "core.PodSpec");
        errors.invalid_as(&pod, shown, "field is immutable");
    }
}

/// Returns the immutable part of a pod's spec, without its affinity.
fn kept(pod: &Field<'_>) -> internal::Value {
    let mut value = internal::value(pod, "core.PodSpec");
    for name in ["NodeSelector", "Tolerations", "SchedulingGates", "Affinity"] {
        value.clear(name);
    }
    for name in ["Containers", "InitContainers"] {
        for container in value.items_of(name) {
            container.clear("Resources");
        }
    }
    value
}

fn is_true(status: &Field<'_>, condition: &str) -> bool {
    let conditions = status.get("conditions");
    conditions
        .items()
        .any(|c| c.get("type").text() == condition && c.get("status").text() == "True")
}

pub(super) fn job_status(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    let (spec, status, before) = (new.get("spec"), new.get("status"), old.get("status"));
    let count = |status: &Field<'_>, name| status.get(name).number().unwrap_or(0);
    for name in ["active", "succeeded", "failed", "ready", "terminating"] {
        errors.not_negative(&status.get(name));
    }
    let conditions = status.get("conditions");
    let (is, was) = (|c| is_true(&status, c), |c| is_true(&before, c));
    let (complete, failed) = (is("Complete"), is("Failed"));
    let finished = complete || failed;
    let ends = finished != (was("Complete") || was("Failed"));
    for (bad, detail) in [
        (
            complete && failed,
            "cannot set Complete=True and Failed=true conditions",
        ),
        (
            complete && is("FailureTarget"),
            "cannot set Complete=True and FailureTarget=true conditions",
        ),
        (
            failed && !was("Failed") && !is("FailureTarget"),
            "cannot set Failed=True condition without the FailureTarget=true condition",
        ),
        (
            complete && !was("Complete") && !is("SuccessCriteriaMet"),
            "cannot set Complete=True condition without the SuccessCriteriaMet=true condition",
        ),
        (
            is("SuccessCriteriaMet") && failed,
            "cannot set SuccessCriteriaMet=True and Failed=true conditions",
        ),
        (
            is("SuccessCriteriaMet") && is("FailureTarget"),
            "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions",
        ),
    ] {
        if bad {
            wrong(&conditions, detail, errors);
        }
    }
    let (start, end) = (status.get("startTime"), status.get("completionTime"));
    if end.exists() && !complete {
        let detail = "cannot set completionTime when there is no Complete=True condition";
        errors.invalid(&end, detail);
    }
    if complete && !end.exists() {
        errors.required(&end, "completionTime is required for Complete jobs");
    }
    if start.exists() && end.exists() && end.text() < start.text() {
        errors.invalid(&end, "must be equal to or after `startTime`");
    }
    let empty = spec.get("suspend").flag() && spec.get("completions").number() == Some(0);
    if finished && ends && !start.exists() && !empty {
        errors.required(&start, "startTime is required for finished job");
    }
    for name in ["active", "terminating"] {
        if finished
            && count(&status, name) > 0
            && (ends || !status.get(name).same(&before.get(name)))
        {
            let detail = format!("{name}>0 is invalid for finished job");
            errors.invalid(&status.get(name), detail);
        }
    }
    if count(&status, "ready") > count(&status, "active") {
        let detail = "cannot set more ready pods than active";
        errors.invalid(&status.get("ready"), detail);
    }
    for condition in ["Failed", "Complete", "FailureTarget", "SuccessCriteriaMet"] {
        if was(condition) && !is(condition) {
            let terminal = if condition == "SuccessCriteriaMet" {
                ""
            } else {
                "terminal "
            };
            let detail = format!("cannot disable the {terminal}{condition}=True condition");
            wrong(&conditions, &detail, errors);
        }
    }
    let scales = is_indexed(&spec) && spec.get("completions").same(&spec.get("parallelism"));
    for (name, may) in [("failed", false), ("succeeded", scales)] {
        if !may && count(&status, name) < count(&before, name) {
            let detail = format!("cannot decrease the {name} counter");
            errors.invalid_as(&status.get(name), count(&status, name), detail);
        }
    }
    let was_end = before.get("completionTime");
    if end.exists() && was_end.exists() && !end.same(&was_end) {
        errors.invalid(&end, "field is immutable");
    }
}

pub(super) fn cron_job(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let (metadata, spec) = (new.get("metadata"), new.get("spec"));
    let before = old.map(|old| old.get("spec"));
    let (schedule, zone) = (spec.get("schedule"), spec.get("timeZone"));
    let text = schedule.text();
    if text.is_empty() {
        errors.required(&schedule, "");
    } else {
        if let Err(e) = cron::check(&text) {
            errors.invalid(&schedule, e);
        }
        let had = before.is_some_and(|b| b.get("schedule").text().contains("TZ"));
        if text.contains("TZ") && !had {
            let detail = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
            errors.invalid(&schedule, detail);
        } else if text.contains("TZ") && zone.exists() {
            let detail = "cannot use both timeZone field and TZ or CRON_TZ in schedule";
            errors.invalid(&schedule, detail);
        }
    }
    errors.not_negative(&spec.get("startingDeadlineSeconds"));
    if zone.exists() && before.is_none_or(|b| !b.get("timeZone").same(&zone)) {
        time_zone(&zone, errors);
    }
    let policy = spec.get("concurrencyPolicy");
    errors.one_of(&policy, &["Allow", "Forbid", "Replace"]);
    let template = spec.get("jobTemplate");
    let job = template.get("spec");
    job_spec(&job, errors);
    let (selector, manual) = (job.get("selector"), job.get("manualSelector"));
    if selector.exists() {
        errors.invalid(&selector, "`selector` will be auto-generated");
    }
    if manual.flag() {
        errors.not_supported(&manual, &["nil", "false"]);
    }
    errors.not_negative(&spec.get("successfulJobsHistoryLimit"));
    errors.not_negative(&spec.get("failedJobsHistoryLimit"));
    let name = metadata.get("name");
    if old.is_none() && name.text().len() > MAX_CRON_JOB_NAME_BYTES {
        errors.invalid(&name, "must be no more than 52 characters");
    }
}

fn time_zone(zone: &Field<'_>, errors: &mut Errors) {
    let name = zone.text();
    if name.is_empty() {
        return errors.invalid(zone, "timeZone must be nil or non-empty string");
    }
    let fits = |part: &str| {
        let good = |c: char| c.is_ascii_alphanumeric() || ".-_+".contains(c);
        (1..=14).contains(&part.len())
            && part.chars().all(good)
            && !part.starts_with('-')
            && !matches!(part, "." | "..")
    };
    if !name.split('/').all(fits) {
        return errors.invalid(zone, format!("unknown time zone {name}"));
    }
    if name.eq_ignore_ascii_case("local") {
        errors.invalid(
            zone,
            "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones",
        );
    }
    if let Err(e) = cron::check_zone(&name) {
        errors.invalid(zone, e);
    }
}
