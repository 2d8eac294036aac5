//! Conversion for the two built-in kinds with several versions: Event, which is in two groups, and
//! HorizontalPodAutoscaler.

use crate::{
    kinds::Kind,
    tree::{NodeId, Tree},
};
use serde_json::{Map, Value, json};

/// The fields whose names differ between an `events.k8s.io` Event and a core Event.
const EVENT: [(&str, &str); 7] = [
    ("regarding", "involvedObject"),
    ("note", "message"),
    ("reportingController", "reportingComponent"),
    ("deprecatedSource", "source"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
];

/// The annotations in which `autoscaling/v1` keeps data that it has no fields for.
const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";

/// Converts an object to another version of its kind.
pub(crate) fn convert(from: &Kind, to: &Kind, object: &mut Tree) {
    let root = object.root();
    match (&*from.group, &*to.group) {
        ("", "events.k8s.io") => rename(object, root, EVENT.map(|(theirs, core)| (core, theirs))),
        ("events.k8s.io", "") => rename(object, root, EVENT),
        ("autoscaling", _) if from.version != to.version => {
            if let Ok(mut value) = object.to::<Value>(root) {
                match &*to.version {
                    "v1" => to_v1(&mut value),
                    _ => to_v2(&mut value),
                }
                let written = object.replace_json(root, value.to_string().as_bytes());
                debug_assert!(written.is_ok(), "a value writes JSON");
            }
        }
        _ => {}
    }
    object.set(object.root(), "apiVersion", &to.api_version());
}

fn rename(object: &mut Tree, at: NodeId, names: [(&str, &str); 7]) {
    for (old, new) in names {
        object.rename(at, old, new);
    }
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
fn ordered(value: &Value, out: &mut String) {
    let comma = |i: usize, out: &mut String| out.push_str(if i == 0 { "" } else { "," });
    match value {
        Value::Array(items) => {
            out.push('[');
            for (i, item) in items.iter().enumerate() {
                comma(i, out);
                ordered(item, out);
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
                ordered(value, out);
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
fn note(object: &mut Value, name: &str, value: &Value) {
    let empty = value.is_null() || value.as_array().is_some_and(Vec::is_empty);
    if !empty {
        let mut text = String::new();
        ordered(value, &mut text);
        object["metadata"]["annotations"][name] = text.into();
    }
}

/// Removes an annotation and returns its value parsed as JSON.
fn noted(object: &mut Value, name: &str) -> Option<Value> {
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
    for name in [METRICS, CURRENT, CONDITIONS, BEHAVIOR] {
        noted(object, name);
    }
    let mut rest = Vec::new();
    for metric in items(take(object, "spec", "metrics")) {
        let target = &metric["resource"]["target"];
        match target["averageUtilization"]
            .as_i64()
            .filter(|_| is_cpu(&metric))
        {
            Some(percent) => object["spec"]["targetCPUUtilizationPercentage"] = percent.into(),
            None => rest.push(flat(metric, "target")),
        }
    }
    note(object, METRICS, &rest.into());
    let current = items(take(object, "status", "currentMetrics"));
    for metric in current.iter().filter(|metric| is_cpu(metric)) {
        let current = &metric["resource"]["current"];
        if let Some(percent) = current["averageUtilization"].as_i64() {
            object["status"]["currentCPUUtilizationPercentage"] = percent.into();
        }
    }
    // The annotation has all metrics, because the version 1 field cannot hold the amount.
    let current = current.into_iter().map(|metric| flat(metric, "current"));
    note(object, CURRENT, &current.collect());
    let conditions = take(object, "status", "conditions");
    note(object, CONDITIONS, &conditions);
    let behavior = take(object, "spec", "behavior");
    note(object, BEHAVIOR, &renamed(behavior, &RULES, false));
}

fn to_v2(object: &mut Value) {
    let metrics = noted(object, METRICS).map(items).unwrap_or_default();
    let mut metrics: Vec<Value> = metrics.into_iter().map(|m| nested(m, "target")).collect();
    if let Some(percent) = take(object, "spec", "targetCPUUtilizationPercentage").as_i64() {
        let target = json!({"type": "Utilization", "averageUtilization": percent});
        let resource = json!({"name": "cpu", "target": target});
        metrics.push(json!({"type": "Resource", "resource": resource}));
    }
    if !metrics.is_empty() {
        object["spec"]["metrics"] = metrics.into();
    }
    let percent = take(object, "status", "currentCPUUtilizationPercentage");
    let current = match noted(object, CURRENT) {
        Some(current) => {
            let all = items(current).into_iter();
            all.map(|metric| nested(metric, "current")).collect()
        }
        None => Vec::from_iter(percent.as_i64().map(|percent| {
            let resource = json!({"name": "cpu", "current": {"averageUtilization": percent}});
            json!({"type": "Resource", "resource": resource})
        })),
    };
    if !current.is_empty() {
        object["status"]["currentMetrics"] = current.into();
    }
    if let Some(conditions) = noted(object, CONDITIONS) {
        object["status"]["conditions"] = conditions;
    }
    if let Some(behavior) = noted(object, BEHAVIOR) {
        object["spec"]["behavior"] = renamed(behavior, &RULES, true);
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
fn renamed(value: Value, names: &[(&str, &str)], outward: bool) -> Value {
    match value {
        Value::Array(items) => {
            let items = items.into_iter();
            items.map(|item| renamed(item, names, outward)).collect()
        }
        Value::Object(fields) => {
            let mut out: Map<String, Value> = fields
                .into_iter()
                .filter(|(_, value)| !(outward && value.is_null()))
                .map(|(name, value)| {
                    let found = names.iter().find_map(|(a, b)| match outward {
                        true => (*a == name).then_some(*b),
                        false => (*b == name).then_some(*a),
                    });
                    let name = found.map_or(name, str::to_owned);
                    (name, renamed(value, names, outward))
                })
                .collect();
            // Kubernetes' types write what is missing as null.
            let groups = [&RULES[..2], &RULES[2..6]];
            let all = groups.into_iter().filter(|group| {
                let has = |(name, _): &(&str, &str)| out.contains_key(*name);
                !outward && group.iter().any(has)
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
fn flat(mut metric: Value, part: &str) -> Value {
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
        for (amount, field) in AMOUNTS {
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

/// Converts a metric from version 1: the reverse of [`flat`].
fn nested(mut metric: Value, part: &str) -> Value {
    for (source, _) in SOURCES {
        let Some(found) = metric.get_mut(source).and_then(Value::as_object_mut) else {
            continue;
        };
        let object = match source {
            "object" => found.remove("target"),
            _ => None,
        };
        let mut amounts = Map::new();
        for (amount, field) in AMOUNTS {
            if let Some(value) = found.remove(&amount_name(source, part, amount)) {
                amounts.insert(field.into(), value);
            }
        }
        if source == "object"
            && amounts.contains_key("averageValue")
            && amounts.get("value") == Some(&json!("0"))
        {
            amounts.remove("value");
        }
        if part == "target" {
            let kind = match () {
                () if amounts.contains_key("averageUtilization") => "Utilization",
                () if amounts.contains_key("averageValue") => "AverageValue",
                () => "Value",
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::Table;

    #[test]
    fn autoscaler_round_trips_through_v1() {
        let table = Table::builtin();
        let of = |version| {
            table
                .resource("autoscaling", version, "horizontalpodautoscalers")
                .unwrap()
        };
        let (v1, v2) = (of("v1"), of("v2"));
        let memory = json!({"type": "Resource", "resource": {"name": "memory", "target": {"type": "AverageValue", "averageValue": "1Mi"}}});
        let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 60}}});
        let was = json!({"apiVersion": "autoscaling/v2", "metadata": {"name": "h"}, "spec": {"metrics": [memory, cpu]}, "status": {}});
        let mut object = Tree::parse(was.to_string().into()).unwrap();
        convert(v2, v1, &mut object);
        let seen: Value = object.to(object.root()).unwrap();
        assert_eq!(seen["spec"]["targetCPUUtilizationPercentage"], 60);
        convert(v1, v2, &mut object);
        assert_eq!(object.to::<Value>(object.root()).unwrap(), was);
    }

    #[test]
    fn version_1_writes_other_metrics_into_annotations_as_upstream_does() {
        let object = json!({"type": "Object", "object": {
            "describedObject": {"kind": "Service", "name": "s"},
            "metric": {"name": "hits"},
            "target": {"type": "AverageValue", "averageValue": "5"},
        }});
        let behavior = json!({"scaleDown": {"selectPolicy": "Max", "policies": [{"type": "Pods", "value": 1, "periodSeconds": 5}]}});
        let was = json!({"spec": {"metrics": [object], "behavior": behavior}});
        let mut v1 = was.clone();
        to_v1(&mut v1);
        let notes = &v1["metadata"]["annotations"];
        assert_eq!(
            notes[METRICS],
            r#"[{"type":"Object","object":{"target":{"kind":"Service","name":"s"},"metricName":"hits","targetValue":"0","averageValue":"5"}}]"#
        );
        assert_eq!(
            notes[BEHAVIOR],
            r#"{"ScaleUp":null,"ScaleDown":{"StabilizationWindowSeconds":null,"SelectPolicy":"Max","Policies":[{"Type":"Pods","Value":1,"PeriodSeconds":5}],"Tolerance":null}}"#
        );
        to_v2(&mut v1);
        assert_eq!(v1["spec"], was["spec"]);
    }

    #[test]
    fn event_conversion_renames_fields() {
        let table = Table::builtin();
        let core = table.resource("", "v1", "events").unwrap();
        let new = table.resource("events.k8s.io", "v1", "events").unwrap();
        let mut event =
            Tree::parse(r#"{"apiVersion":"v1","message":"m","related":{}}"#.into()).unwrap();
        convert(core, new, &mut event);
        assert_eq!(
            event.to_string(),
            r#"{"apiVersion":"events.k8s.io/v1","note":"m","related":{}}"#
        );
        convert(new, core, &mut event);
        assert_eq!(
            event.to_string(),
            r#"{"apiVersion":"v1","message":"m","related":{}}"#
        );
    }
}
