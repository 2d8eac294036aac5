//! Conversion of a HorizontalPodAutoscaler. Version 1 has what it lacks fields for as JSON in
//! annotations.
//!
//! Source: `pkg/apis/autoscaling/v1/conversion.go`.

use super::{GROUP, PLURAL};
use crate::extend::{Context, Converter, restore};
use luthier_macros::async_impl;
use luthier_object::{
    body::{self, Validation},
    kinds::{Kind, Table},
    schema,
    status::Result,
    tree::Tree,
};
use serde_json::{Map, Value, json};

pub(super) const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
pub(super) const CURRENT: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
pub(super) const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
pub(super) const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";
/// The annotations that version 2 never has.
pub(super) const ANNOTATIONS: [&str; 6] = [
    METRICS,
    CURRENT,
    CONDITIONS,
    BEHAVIOR,
    "autoscaling.alpha.kubernetes.io/scale-up-tolerance",
    "autoscaling.alpha.kubernetes.io/scale-down-tolerance",
];
const DEFAULT_CPU_PERCENT: i64 = 80;

pub(super) struct Versions;

#[async_impl]
impl Converter for Versions {
    async fn convert(&self, _: &Context, to: &Kind, objects: &mut [&mut Tree]) -> Result<()> {
        for object in objects {
            if to.version == "v1" {
                edit(object, to_v1);
            } else {
                edit(object, to_v2);
                schema::fill(&to.schema, to.root, object);
            }
        }
        Ok(())
    }
}

/// Returns the fields of version 2 for an object of version 1, without defaults.
pub(super) fn as_v2(object: &Tree) -> Tree {
    let mut converted = object.clone();
    edit(&mut converted, to_v2);
    converted
}

/// Gives an object of version 1 its default metric, and the canonical form of its annotations.
pub(super) fn round_trip(object: &mut Tree) {
    let mut converted = as_v2(object);
    edit(&mut converted, to_v1);
    for path in [
        ["metadata", "annotations"],
        ["spec", "targetCPUUtilizationPercentage"],
        ["status", "currentCPUUtilizationPercentage"],
    ] {
        let section = object.object_at(object.root(), path[0]);
        if let Some(source) = converted.path(&path[..1]) {
            restore(object, section, &converted, source, path[1]);
        }
    }
}

fn edit(object: &mut Tree, change: fn(&mut Value)) {
    if let Ok(mut value) = object.to::<Value>(object.root()) {
        change(&mut value);
        let written = object.replace_json(object.root(), value.to_string().as_bytes());
        debug_assert!(written.is_ok(), "a value writes JSON");
    }
}

/// Decodes a field of version 2 that came from an annotation. Returns `None` if it has the wrong
/// types, because Kubernetes ignores such an annotation.
fn typed(section: &str, field: &str, value: &Value) -> Option<Value> {
    let mut object =
        Tree::parse(format!(r#"{{"{section}":{{"{field}":{value}}}}}"#).into()).ok()?;
    let kinds = Table::builtin();
    let v2 = kinds.resource(GROUP, "v2", PLURAL)?;
    body::complete(v2, &mut object, Validation::Ignore, &mut |_| {}).ok()?;
    object.to(object.path(&[section, field])?).ok()
}

/// Fields in the order in which Kubernetes writes them in annotations; others follow by name.
const ORDER: [&str; 39] = [
    "type",
    "status",
    "lastTransitionTime",
    "reason",
    "message",
    "object",
    "pods",
    "resource",
    "containerResource",
    "external",
    "kind",
    "name",
    "apiVersion",
    "target",
    "metricName",
    "metricSelector",
    "targetValue",
    "targetAverageUtilization",
    "targetAverageValue",
    "currentValue",
    "currentAverageUtilization",
    "currentAverageValue",
    "selector",
    "averageValue",
    "container",
    "matchLabels",
    "matchExpressions",
    "key",
    "operator",
    "values",
    "ScaleUp",
    "ScaleDown",
    "StabilizationWindowSeconds",
    "SelectPolicy",
    "Policies",
    "Type",
    "Value",
    "PeriodSeconds",
    "Tolerance",
];

/// Appends JSON with the fields in [`ORDER`].
fn write_ordered(value: &Value, out: &mut String) {
    let comma = |i: usize, out: &mut String| out.push_str(if i == 0 { "" } else { "," });
    match value {
        Value::Array(items) => {
            out.push('[');
            for (i, item) in items.iter().enumerate() {
                comma(i, out);
                write_ordered(item, out);
            }
            out.push(']');
        }
        Value::Object(fields) => {
            let place = |name: &str| ORDER.iter().position(|known| *known == name);
            let mut fields: Vec<_> = fields.iter().collect();
            fields.sort_by_key(|(name, _)| (place(name).unwrap_or(ORDER.len()), *name));
            out.push('{');
            for (i, (name, value)) in fields.into_iter().enumerate() {
                comma(i, out);
                out.push_str(&Value::from(name.as_str()).to_string());
                out.push(':');
                write_ordered(value, out);
            }
            out.push('}');
        }
        other => out.push_str(&other.to_string()),
    }
}

fn is_cpu(metric: &Value) -> bool {
    metric["type"] == "Resource" && metric["resource"]["name"] == "cpu"
}

/// Stores `value` as text in an annotation, unless it is empty.
fn annotate(object: &mut Value, name: &str, value: &Value) {
    let empty = value.is_null() || value.as_array().is_some_and(Vec::is_empty);
    if !empty {
        let mut text = String::new();
        write_ordered(value, &mut text);
        object["metadata"]["annotations"][name] = text.into();
    }
}

/// Removes an annotation and returns its value parsed as JSON.
fn take_annotation(object: &mut Value, name: &str) -> Option<Value> {
    let all = object
        .pointer_mut("/metadata/annotations")?
        .as_object_mut()?;
    let text = all.remove(name)?;
    if all.is_empty() {
        object["metadata"].as_object_mut()?.remove("annotations");
    }
    serde_json::from_str(text.as_str()?).ok()
}

fn take(object: &mut Value, part: &str, field: &str) -> Value {
    let part = object.get_mut(part).and_then(Value::as_object_mut);
    part.and_then(|p| p.remove(field)).unwrap_or_default()
}

fn items(value: Value) -> Vec<Value> {
    match value {
        Value::Array(all) => all,
        _ => Vec::new(),
    }
}

fn to_v1(object: &mut Value) {
    for name in ANNOTATIONS {
        take_annotation(object, name);
    }
    let mut rest = Vec::new();
    for metric in items(take(object, "spec", "metrics")) {
        let target = &metric["resource"]["target"];
        match target["averageUtilization"]
            .as_i64()
            .filter(|_| is_cpu(&metric))
        {
            Some(_) if !object["spec"]["targetCPUUtilizationPercentage"].is_null() => {}
            Some(percent) => object["spec"]["targetCPUUtilizationPercentage"] = percent.into(),
            None => rest.push(metric_to_v1(metric, "target")),
        }
    }
    annotate(object, METRICS, &rest.into());
    let current = items(take(object, "status", "currentMetrics"));
    for metric in current.iter().filter(|metric| is_cpu(metric)) {
        let current = &metric["resource"]["current"];
        if let Some(percent) = current["averageUtilization"].as_i64() {
            object["status"]["currentCPUUtilizationPercentage"] = percent.into();
        }
    }
    // The annotation has all metrics, because the version 1 field cannot hold the amount.
    let current = current
        .into_iter()
        .map(|metric| metric_to_v1(metric, "current"));
    annotate(object, CURRENT, &current.collect());
    let conditions = take(object, "status", "conditions");
    annotate(object, CONDITIONS, &conditions);
    let behavior = take(object, "spec", "behavior");
    annotate(object, BEHAVIOR, &renamed(behavior, &RULES, false));
}

fn to_v2(object: &mut Value) {
    let metrics = take_annotation(object, METRICS)
        .map(items)
        .unwrap_or_default();
    let metrics = metrics
        .into_iter()
        .map(|metric| metric_to_v2(metric, "target"));
    let mut metrics = items(typed("spec", "metrics", &metrics.collect()).unwrap_or_default());
    let percent = take(object, "spec", "targetCPUUtilizationPercentage").as_i64();
    if let Some(percent) = percent.or(metrics.is_empty().then_some(DEFAULT_CPU_PERCENT)) {
        let target = json!({"type": "Utilization", "averageUtilization": percent});
        let resource = json!({"name": "cpu", "target": target});
        metrics.push(json!({"type": "Resource", "resource": resource}));
    }
    object["spec"]["metrics"] = metrics.into();
    let percent = take(object, "status", "currentCPUUtilizationPercentage");
    let current = match take_annotation(object, CURRENT) {
        Some(current) => {
            let all = items(current).into_iter();
            all.map(|metric| metric_to_v2(metric, "current")).collect()
        }
        None => Vec::from_iter(percent.as_i64().map(|percent| {
            let resource = json!({"name": "cpu", "current": {"averageUtilization": percent}});
            json!({"type": "Resource", "resource": resource})
        })),
    };
    let behavior =
        take_annotation(object, BEHAVIOR).map(|behavior| renamed(behavior, &RULES, true));
    for (section, field, value) in [
        (
            "status",
            "currentMetrics",
            (!current.is_empty()).then(|| current.into()),
        ),
        ("status", "conditions", take_annotation(object, CONDITIONS)),
        ("spec", "behavior", behavior),
    ] {
        let value = value.and_then(|value| typed(section, field, &value));
        if let Some(value) = value.filter(|value| !value.as_object().is_some_and(Map::is_empty)) {
            object[section][field] = value;
        }
    }
}

/// The field names of scaling rules in annotations, which use Kubernetes' internal types, and in
/// version 2.
const RULES: [(&str, &str); 9] = [
    ("ScaleUp", "scaleUp"),
    ("ScaleDown", "scaleDown"),
    ("StabilizationWindowSeconds", "stabilizationWindowSeconds"),
    ("SelectPolicy", "selectPolicy"),
    ("Policies", "policies"),
    ("Tolerance", "tolerance"),
    ("Type", "type"),
    ("Value", "value"),
    ("PeriodSeconds", "periodSeconds"),
];

/// Renames the fields of a value. A missing field is `null` in one form and omitted in the other.
fn renamed(value: Value, names: &[(&str, &str)], is_to_v2: bool) -> Value {
    match value {
        Value::Array(items) => {
            let items = items.into_iter();
            items.map(|item| renamed(item, names, is_to_v2)).collect()
        }
        Value::Object(fields) => {
            let mut out: Map<String, Value> = fields
                .into_iter()
                .filter(|(_, value)| !(is_to_v2 && value.is_null()))
                .map(|(name, value)| {
                    let found = names.iter().find_map(|(a, b)| {
                        if is_to_v2 {
                            a.eq_ignore_ascii_case(&name).then_some(*b)
                        } else {
                            (*b == name).then_some(*a)
                        }
                    });
                    let name = found.map_or(name, str::to_owned);
                    (name, renamed(value, names, is_to_v2))
                })
                .collect();
            // Kubernetes' types write what is missing as null.
            let groups = [&RULES[..2], &RULES[2..6]];
            let all = groups.into_iter().filter(|group| {
                let has = |(name, _): &(&str, &str)| out.contains_key(*name);
                !is_to_v2 && group.iter().any(has)
            });
            for (name, _) in all.flatten().collect::<Vec<_>>() {
                out.entry(*name).or_insert(Value::Null);
            }
            Value::Object(out)
        }
        other => other,
    }
}

/// The sources of metrics, and which of their amounts version 1 always writes.
const SOURCES: [(&str, &str); 5] = [
    ("object", "Value"),
    ("pods", "AverageValue"),
    ("resource", ""),
    ("containerResource", ""),
    ("external", ""),
];

/// Returns the version 1 name of a metric's amount: `part` followed by `amount`, except for the
/// `averageValue` of an object metric.
fn amount_name(source: &str, part: &str, amount: &str) -> String {
    match (source, amount) {
        ("object", "AverageValue") => "averageValue".into(),
        _ => format!("{part}{amount}"),
    }
}

/// Converts a metric to version 1, where amounts are siblings of the name. `part` is `target` or
/// `current`.
fn metric_to_v1(mut metric: Value, part: &str) -> Value {
    for (source, always) in SOURCES {
        let Some(found) = metric.get_mut(source).and_then(Value::as_object_mut) else {
            continue;
        };
        // A current value always has an amount, even if it is zero.
        let always = match (part, source, always) {
            ("target", _, always) => always,
            (_, "external", _) => "Value",
            (_, _, "") => "AverageValue",
            (_, _, always) => always,
        };
        let amounts = found.remove(part).unwrap_or_default();
        for (amount, field) in amounts_of(source) {
            let value = amounts.get(field).cloned();
            let value = value.or_else(|| (amount == always).then(|| json!("0")));
            if let Some(value) = value {
                found.insert(amount_name(source, part, amount), value);
            }
        }
        if let Some(object) = found.remove("describedObject") {
            found.insert("target".into(), object);
        }
        if let Some(Value::Object(mut identifier)) = found.remove("metric") {
            let selector = match source {
                "external" => "metricSelector",
                _ => "selector",
            };
            for (from, to) in [("name", "metricName"), ("selector", selector)] {
                if let Some(value) = identifier.remove(from) {
                    found.insert(to.into(), value);
                }
            }
        }
    }
    metric
}

const AMOUNTS: [(&str, &str); 3] = [
    ("Value", "value"),
    ("AverageValue", "averageValue"),
    ("AverageUtilization", "averageUtilization"),
];

/// Returns the amounts that a source has in version 1.
fn amounts_of(source: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let range = match source {
        "object" | "external" => 0..2,
        "pods" => 1..2,
        _ => 1..3,
    };
    AMOUNTS[range].iter().copied()
}

/// Converts a metric from version 1: the reverse of [`metric_to_v1`].
fn metric_to_v2(mut metric: Value, part: &str) -> Value {
    for (source, _) in SOURCES {
        let Some(found) = metric.get_mut(source).and_then(Value::as_object_mut) else {
            continue;
        };
        let object = match source {
            "object" => found.remove("target"),
            _ => None,
        };
        let mut amounts = Map::new();
        for (amount, field) in amounts_of(source) {
            if let Some(value) = found.remove(&amount_name(source, part, amount)) {
                amounts.insert(field.into(), value);
            }
        }
        if (source, part) == ("object", "target")
            && amounts.contains_key("averageValue")
            && amounts.get("value") == Some(&json!("0"))
        {
            amounts.remove("value");
        }
        if part == "target" {
            let kind = match () {
                () if amounts.contains_key("averageUtilization") => "Utilization",
                () if source == "external" && amounts.contains_key("value") => "Value",
                () if source == "object" && !amounts.contains_key("averageValue") => "Value",
                () => "AverageValue",
            };
            amounts.insert("type".into(), kind.into());
        }
        found.insert(part.into(), amounts.into());
        if let Some(object) = object {
            found.insert("describedObject".into(), object);
        }
        if let Some(name) = found.remove("metricName") {
            let mut identifier = Map::from_iter([("name".to_owned(), name)]);
            let selector = found.remove("metricSelector");
            if let Some(selector) = selector.or_else(|| found.remove("selector")) {
                identifier.insert("selector".into(), selector);
            }
            found.insert("metric".into(), identifier.into());
        }
    }
    metric
}
