//! Validates HorizontalPodAutoscalers.

use super::{
    field::{Errors, Field},
    name,
    reference::segment,
    resources::{amount, container_resource_name},
};

const MAX_WINDOW_SECONDS: i64 = 3600;
const MAX_PERIOD_SECONDS: i64 = 1800;
/// The metric source types, each with the field that configures it.
const SOURCES: [(&str, &str); 5] = [
    ("Object", "object"),
    ("External", "external"),
    ("Pods", "pods"),
    ("Resource", "resource"),
    ("ContainerResource", "containerResource"),
];
const TYPES: [&str; 5] = [
    "ContainerResource",
    "External",
    "Object",
    "Pods",
    "Resource",
];

pub(super) fn scaler(object: &Field<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    let (min, max) = (spec.get("minReplicas"), spec.get("maxReplicas"));
    let most = max.number().unwrap_or(0);
    if min.number().is_some_and(|n| n < 1) {
        errors.invalid(&min, "must be greater than or equal to 1");
    }
    match most {
        0 => errors.required(&max, "must be set and greater than 0"),
        ..0 => errors.invalid(&max, "must be greater than or equal to 1"),
        _ => {}
    }
    if min.number().is_some_and(|n| n > most) {
        errors.invalid_as(&max, most, "must be greater than or equal to `minReplicas`");
    }
    target_object(&spec.get("scaleTargetRef"), errors);
    for metric in spec.get("metrics").items() {
        source(&metric, errors);
    }
    let behavior = spec.get("behavior");
    for direction in ["scaleUp", "scaleDown"] {
        let rules = behavior.get(direction);
        if rules.exists() {
            scaling_rules(&rules, errors);
        }
    }
}

fn target_object(subject: &Field<'_>, errors: &mut Errors) {
    segment(&subject.get("kind"), errors);
    segment(&subject.get("name"), errors);
    let version = subject.get("apiVersion");
    if version.text().matches('/').count() > 1 {
        let detail = format!("unexpected GroupVersion string: {}", version.text());
        errors.invalid(&version, detail);
    }
}

fn scaling_rules(rules: &Field<'_>, errors: &mut Errors) {
    let (window, choice) = (
        rules.get("stabilizationWindowSeconds"),
        rules.get("selectPolicy"),
    );
    match window.number().unwrap_or(0) {
        ..0 => errors.invalid(&window, "must be greater than or equal to zero"),
        0..=MAX_WINDOW_SECONDS => {}
        _ => {
            let detail = format!("must be less than or equal to {MAX_WINDOW_SECONDS}");
            errors.invalid(&window, detail);
        }
    }
    let choices = ["Disabled", "Max", "Min"];
    if choice.exists() && !choices.contains(&&*choice.text()) {
        errors.not_supported(&choice, &choices);
    }
    let policies = rules.get("policies");
    if policies.is_empty() {
        errors.required(&policies, "must specify at least one Policy");
    }
    for policy in policies.items() {
        let (kind, period) = (policy.get("type"), policy.get("periodSeconds"));
        if !matches!(&*kind.text(), "Pods" | "Percent") {
            errors.not_supported(&kind, &["Percent", "Pods"]);
        }
        for subject in [&policy.get("value"), &period] {
            let value = subject.number().unwrap_or(0);
            if value <= 0 {
                errors.invalid_as(subject, value, "must be greater than zero");
            }
        }
        if period.number().is_some_and(|p| p > MAX_PERIOD_SECONDS) {
            let detail = format!("must be less than or equal to {MAX_PERIOD_SECONDS}");
            errors.invalid(&period, detail);
        }
    }
    let tolerance = rules.get("tolerance");
    if amount(&tolerance).is_some_and(|t| t.nano() < 0) {
        errors.invalid(&tolerance, "must be greater than or equal to 0");
    }
}

fn source(metric: &Field<'_>, errors: &mut Errors) {
    let kind = metric.get("type");
    if kind.is_empty() {
        errors.required(&kind, "must specify a metric source type");
    }
    let known = SOURCES.iter().find(|(name, _)| *name == kind.text());
    if known.is_none() {
        errors.not_supported(&kind, &TYPES);
    }
    let there = |field: &&str| metric.get(field).exists();
    let present: Vec<&str> = SOURCES.iter().map(|(_, f)| *f).filter(there).collect();
    if let Some(field) = present.first() {
        one_source(field, &metric.get(field), errors);
    }
    match known {
        Some((_, field)) if !metric.get(field).exists() => errors.required(
            &metric.get(field),
            "must populate information for the given metric source",
        ),
        Some(_) => {}
        None => errors.not_supported(&kind, &TYPES),
    }
    if present.len() != 1 {
        let expected = known.map(|(_, field)| *field);
        for field in present.iter().filter(|f| Some(**f) != expected) {
            let detail = "must populate the given metric source only";
            errors.forbidden(&metric.get(field), detail);
        }
    }
}

fn one_source(kind: &str, source: &Field<'_>, errors: &mut Errors) {
    let target = source.get("target");
    let called = source.get("name");
    match kind {
        "object" => target_object(&source.get("describedObject"), errors),
        "resource" | "containerResource" if called.is_empty() => {
            errors.required(&called, "must specify a resource name");
        }
        "containerResource" => container_resource_name(&called, &called.text(), errors),
        _ => {}
    }
    if kind == "containerResource" {
        let container = source.get("container");
        match container.is_empty() {
            true => errors.required(&container, "must specify a container"),
            false => errors.faults(&container, name::label(&container.text())),
        }
    }
    if matches!(kind, "object" | "external" | "pods") {
        let metric = source.get("metric");
        let metric = metric.get("name");
        match metric.is_empty() {
            true => errors.required(&metric, "must specify a metric name"),
            false => errors.faults(&metric, name::path_segment(&metric.text())),
        }
    }
    let type_of_target = target.get("type");
    if type_of_target.is_empty() {
        errors.required(&type_of_target, "must specify a metric target type");
    }
    if !matches!(
        &*type_of_target.text(),
        "Utilization" | "Value" | "AverageValue"
    ) {
        let detail = "must be either Utilization, Value, or AverageValue";
        errors.invalid(&type_of_target, detail);
    }
    let (value, average) = (target.get("value"), target.get("averageValue"));
    let share = target.get("averageUtilization");
    for subject in [&value, &average] {
        if amount(subject).is_some_and(|a| a.nano() <= 0) {
            errors.invalid(subject, "must be positive");
        }
    }
    if share.number().is_some_and(|s| s < 1) {
        errors.invalid(&share, "must be greater than 0");
    }
    let none = !value.exists() && !average.exists();
    match kind {
        "object" if none => {
            errors.required(&average, "must set either a target value or averageValue");
        }
        "external" if none => errors.required(
            &average,
            "must set either a target value for metric or a per-pod target",
        ),
        "external" if value.exists() && average.exists() => errors.forbidden(
            &value,
            "may not set both a target value for metric and a per-pod target",
        ),
        "pods" if !average.exists() => {
            errors.required(&average, "must specify a positive target averageValue");
        }
        "resource" | "containerResource" => match (share.exists(), average.exists()) {
            (false, false) => errors.required(
                &share,
                "must set either a target raw value or a target utilization",
            ),
            (true, true) => errors.forbidden(
                &average,
                "may not set both a target raw value and a target utilization",
            ),
            _ => {}
        },
        _ => {}
    }
}

pub(super) fn status(object: &Field<'_>, errors: &mut Errors) {
    let status = object.get("status");
    errors.not_negative(&status.get("currentReplicas"));
    errors.not_negative(&status.get("desiredReplicas"));
}
