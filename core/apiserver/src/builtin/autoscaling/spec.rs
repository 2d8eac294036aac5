//! The spec of a HorizontalPodAutoscaler in version 2.
//!
//! Source: `validateHorizontalPodAutoscalerSpec` in
//! `pkg/apis/autoscaling/validation/validation.go`.

use crate::{
    builtin::{core::resources, rules::is_changed},
    validation::{Errors, Field, name},
};

const MAX_WINDOW_SECONDS: i64 = 3600;
const MAX_PERIOD_SECONDS: i64 = 1800;
/// The types of metrics, each with the field that configures it.
const SOURCES: [(&str, &str); 5] = [
    ("Object", "object"),
    ("External", "external"),
    ("Pods", "pods"),
    ("Resource", "resource"),
    ("ContainerResource", "containerResource"),
];

pub(super) fn source_field(kind: &str) -> Option<&'static str> {
    SOURCES
        .iter()
        .find(|source| source.0 == kind)
        .map(|source| source.1)
}

pub(super) fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let (min, max) = (spec.get("minReplicas"), spec.get("maxReplicas"));
    errors.positive(&min);
    match max.int() {
        0 => errors.required(&max, ""),
        _ => errors.positive(&max),
    }
    if min.number() > Some(max.int()) {
        errors.invalid(&max, "must be at least `minReplicas`");
    }
    let target = spec.get("scaleTargetRef");
    let needs_group = target.get("kind").text() != "ReplicationController"
        && (is_changed(spec, old, "scaleTargetRef.kind")
            || is_changed(spec, old, "scaleTargetRef.apiVersion"));
    validate_reference(&target, needs_group, errors);
    let metrics = spec.get("metrics");
    for metric in metrics.items() {
        validate_metric(&metric, errors);
    }
    let needs_pods =
        |metric: Field<'_>| !matches!(&*metric.get("type").text(), "Object" | "External");
    if min.number() == Some(0) && metrics.items().all(needs_pods) {
        errors.forbidden(
            &metrics,
            "only an Object or External metric can scale up from 0",
        );
    }
    for rules in [spec.dig("behavior.scaleUp"), spec.dig("behavior.scaleDown")] {
        if rules.exists() {
            validate_scaling(&rules, errors);
        }
    }
}

fn validate_reference(target: &Field<'_>, needs_group: bool, errors: &mut Errors) {
    errors.required_format(&target.get("kind"), name::path_segment);
    errors.required_format(&target.get("name"), name::path_segment);
    let field = target.get("apiVersion");
    let text = field.text();
    let (group, version) = text.split_once('/').unwrap_or_default();
    if version.contains('/') || needs_group && group.is_empty() {
        errors.invalid(&field, "must be a group and a version, such as apps/v1");
    }
}

fn validate_scaling(rules: &Field<'_>, errors: &mut Errors) {
    let (window, policies) = (
        rules.get("stabilizationWindowSeconds"),
        rules.get("policies"),
    );
    errors.not_negative(&window);
    errors.at_most(&window, MAX_WINDOW_SECONDS);
    errors.optional_one_of(&rules.get("selectPolicy"), &["Disabled", "Max", "Min"]);
    errors.require(&policies);
    for policy in policies.items() {
        errors.optional_one_of(&policy.get("type"), &["Percent", "Pods"]);
        errors.positive(&policy.get("value"));
        errors.positive(&policy.get("periodSeconds"));
        errors.at_most(&policy.get("periodSeconds"), MAX_PERIOD_SECONDS);
    }
    let tolerance = rules.get("tolerance");
    if tolerance.nano().is_some_and(|amount| amount < 0) {
        errors.invalid(&tolerance, "must not be negative");
    }
}

fn validate_metric(metric: &Field<'_>, errors: &mut Errors) {
    let kind = metric.get("type");
    errors.require(&kind);
    let expected = source_field(&kind.text());
    match expected.map(|field| metric.get(field)) {
        Some(source) if source.exists() => {}
        Some(source) => errors.required(&source, "the metric's `type` needs it"),
        // Kubernetes reports this twice.
        None => (0..2).for_each(|_| errors.not_supported(&kind, &SOURCES.map(|source| source.0))),
    }
    let mut present = SOURCES.map(|source| source.1).to_vec();
    present.retain(|field| metric.get(field).exists());
    if let Some(field) = present.first() {
        validate_source(field, &metric.get(field), errors);
    }
    for field in &present {
        if present.len() > 1 && Some(*field) != expected {
            errors.forbidden(&metric.get(field), "does not belong to the metric's `type`");
        }
    }
}

fn validate_source(field: &str, source: &Field<'_>, errors: &mut Errors) {
    let target = source.get("target");
    let [kind, value, average, utilization] =
        ["type", "value", "averageValue", "averageUtilization"].map(|name| target.get(name));
    errors.require(&kind);
    if !matches!(&*kind.text(), "Utilization" | "Value" | "AverageValue") {
        errors.invalid(&kind, "must be Utilization, Value or AverageValue");
    }
    for amount in [&value, &average] {
        if amount.nano().is_some_and(|amount| amount <= 0) {
            errors.invalid(amount, "must be positive");
        }
    }
    errors.positive(&utilization);
    if matches!(field, "resource" | "containerResource") {
        errors.require(&source.get("name"));
        let detail = "the target needs either `averageUtilization` or `averageValue`";
        match (utilization.exists(), average.exists()) {
            (false, false) => errors.required(&utilization, detail),
            (true, true) => errors.forbidden(&average, detail),
            _ => {}
        }
    } else {
        errors.required_format(&source.dig("metric.name"), name::path_segment);
        if !average.exists() && (field == "pods" || !value.exists()) {
            errors.required(&average, "");
        }
    }
    if field == "object" {
        validate_reference(&source.get("describedObject"), false, errors);
    } else if field == "external" && value.exists() && average.exists() {
        errors.forbidden(&value, "must not be set together with `averageValue`");
    } else if field == "containerResource" {
        let resource = source.get("name");
        if !resource.is_empty() {
            resources::container_resource_name(&resource, &resource.text(), errors);
        }
        errors.required_format(&source.get("container"), name::label);
    }
}
