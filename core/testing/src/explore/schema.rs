//! Changes of one field each, drawn from the OpenAPI schema of a CustomResourceDefinition, or
//! from the values of a built-in object.
//!
//! The API server has the last word on patterns, bounds and rules: a change that it rejects is
//! skipped. So the values here only have to be likely to pass.

use super::{order::Order, step::Edit};
use crate::crash_points::below;
use serde_json::{Map, Value, json};

/// A valid name of nearly anything in Kubernetes.
const WORD: &str = "explore";
const FORMATS: [(&str, &str); 10] = [
    ("byte", "ZXhwbG9yZQ=="),
    ("cidr", "192.0.2.0/24"),
    ("date", "2026-01-02"),
    ("date-time", "2026-01-02T00:00:00Z"),
    ("duration", "1h"),
    ("email", "explore@example.com"),
    ("ipv4", "192.0.2.1"),
    ("ipv6", "2001:db8::1"),
    ("uri", "https://example.com/"),
    ("uuid", "00000000-0000-4000-8000-000000000000"),
];

/// Returns changes of the `value` at `pointer`: first of the fields that it has, then of those that
/// it lacks.
pub(super) fn edits(schema: &Value, value: &Value, pointer: &str, order: &mut Order) -> Vec<Edit> {
    let mut edits = Edits::default();
    edits.vary(schema, value, pointer);
    order.shuffle(&mut edits.changes);
    order.shuffle(&mut edits.additions);
    // An embedded pod template has hundreds of fields, which should not crowd out the kind's own.
    (edits.additions).sort_by_key(|edit| edit.pointer.matches('/').count());
    [edits.changes, edits.additions].concat()
}

/// Returns a change of each scalar in the `content` of a built-in object. A ConfigMap or a Secret
/// also gets one more key.
pub(super) fn built_in_edits(kind: &str, content: &Value, order: &mut Order) -> Vec<Edit> {
    let mut edits = Edits::default();
    for (field, value) in content.as_object().into_iter().flatten() {
        let scalar = match (kind, field.as_str()) {
            ("Secret", "data") | ("ConfigMap", "binaryData") => json!({ "format": "byte" }),
            _ => Value::Null,
        };
        let pointer = below("", field);
        edits.vary_scalars(&scalar, value, &pointer);
        let has_keys = matches!(kind, "ConfigMap" | "Secret") && field == "data";
        if has_keys && value.is_object() && value[WORD].is_null() {
            let extra = Edit::new(&below(&pointer, WORD), Some(sample(&scalar)));
            edits.additions.push(extra);
        }
    }
    order.shuffle(&mut edits.changes);
    [edits.changes, edits.additions].concat()
}

#[derive(Default)]
struct Edits {
    changes: Vec<Edit>,
    additions: Vec<Edit>,
}

impl Edits {
    fn vary(&mut self, schema: &Value, value: &Value, pointer: &str) {
        match value {
            Value::Object(fields) => self.vary_object(schema, fields, pointer),
            // It may stand for an enum or any other type, and the API would accept a wrong value.
            Value::Null if schema.is_null() => {}
            Value::String(text)
                if schema.is_null() && !text.contains(|c: char| c.is_ascii_digit()) => {}
            Value::Array(items) => self.vary_list(&schema["items"], items, pointer),
            _ => {
                let others = others(schema, value).into_iter();
                (self.changes).extend(others.map(|other| Edit::new(pointer, Some(other))));
            }
        }
    }

    fn vary_scalars(&mut self, scalar: &Value, value: &Value, pointer: &str) {
        match value {
            Value::Null => {}
            Value::Object(fields) => {
                for (key, field) in fields {
                    self.vary_scalars(scalar, field, &below(pointer, key));
                }
            }
            Value::Array(items) => {
                for (index, item) in items.iter().enumerate() {
                    self.vary_scalars(scalar, item, &format!("{pointer}/{index}"));
                }
            }
            _ => {
                let others = others(scalar, value).into_iter();
                (self.changes).extend(others.map(|other| Edit::new(pointer, Some(other))));
            }
        }
    }

    fn vary_object(&mut self, schema: &Value, fields: &Map<String, Value>, pointer: &str) {
        let below = |key: &str| below(pointer, key);
        for (key, property) in properties(schema) {
            let Some(value) = fields.get(key).filter(|value| !value.is_null()) else {
                let values = additions(property).into_iter();
                (self.additions).extend(values.map(|value| Edit::new(&below(key), Some(value))));
                continue;
            };
            self.vary(property, value, &below(key));
            if !required(schema).any(|name| name == key) {
                self.changes.push(Edit::new(&below(key), None));
            }
        }

        // Without a schema, the values themselves show their types.
        if schema.is_null() || schema["x-kubernetes-preserve-unknown-fields"] == true {
            for (key, value) in fields
                .iter()
                .filter(|(key, _)| schema["properties"][*key].is_null())
            {
                self.vary(&Value::Null, value, &below(key));
            }
        }

        // The entries of a map are alike, so one stands for all.
        let entry = &schema["additionalProperties"];
        if entry.is_object() {
            (self.changes).push(Edit::new(&below(WORD), Some(sample(entry))));
            if let Some((key, value)) = fields.iter().next() {
                self.vary(entry, value, &below(key));
                self.changes.push(Edit::new(&below(key), None));
            }
        }
    }

    fn vary_list(&mut self, item: &Value, items: &[Value], pointer: &str) {
        if !item.is_null() {
            (self.changes).push(Edit::new(&format!("{pointer}/-"), Some(sample(item))));
        }
        if let Some(first) = items.first() {
            let pointer = format!("{pointer}/0");
            self.vary(item, first, &pointer);
            self.changes.push(Edit::new(&pointer, None));
        }
    }
}

/// Returns other values for a scalar.
fn others(schema: &Value, value: &Value) -> Vec<Value> {
    let mut others = match (schema["enum"].as_array(), value) {
        (Some(choices), _) => choices.clone(),
        (_, Value::Bool(value)) => vec![json!(!value)],
        (_, Value::Number(number)) => match number.as_i64() {
            // Zero often has code of its own.
            Some(n) => vec![
                json!(n.saturating_add(1)),
                json!(n.saturating_sub(1)),
                json!(0),
            ],
            None => Vec::from_iter(number.as_f64().map(|n| json!(n / 2.0))),
        },
        (_, Value::String(text)) if formatted(schema).is_none() => vec![json!(next_text(text))],
        _ => vec![sample(schema)],
    };
    others.dedup();
    others.retain(|other| other != value && !other.is_null() && is_in_range(schema, other));
    others
}

/// Changes a text so that it keeps its form: `10Gi` gives `11Gi`, and `web:1.9` gives `web:1.10`.
pub(super) fn next_text(text: &str) -> String {
    let end = text
        .rfind(|c: char| c.is_ascii_digit())
        .map_or(0, |i| i + 1);
    let (head, tail) = text.split_at(end);
    let stem = head.trim_end_matches(|c: char| c.is_ascii_digit());
    match head[stem.len()..].parse::<u32>() {
        Ok(number) => format!("{stem}{}{tail}", u64::from(number) + 1),
        Err(_) => format!("{text}x"),
    }
}

/// Returns values for a field that is absent. An object comes alone, and with each optional field.
fn additions(schema: &Value) -> Vec<Value> {
    let default = &schema["default"];
    let smallest = sample(schema);
    if !smallest.is_object() {
        return if !default.is_null() && !default.is_array() {
            others(schema, default)
        } else if schema["enum"].is_array() {
            others(schema, &Value::Null)
        } else if smallest.is_boolean() {
            vec![json!(true), json!(false)]
        } else {
            vec![smallest]
        };
    }
    let mut values = vec![smallest.clone()];
    for (key, property) in properties(schema).filter(|(key, _)| smallest.get(*key).is_none()) {
        let mut value = smallest.clone();
        value[key] = sample(property);
        values.push(value);
    }
    values
}

/// Returns a small value that is likely to pass an OpenAPI schema, with only the required fields.
#[doc(hidden)]
pub fn smallest_value(schema: &Value) -> Value {
    sample(schema)
}

fn sample(schema: &Value) -> Value {
    let given = [&schema["example"], &schema["enum"][0]];
    if let Some(value) = given.into_iter().find(|value| !value.is_null()) {
        return value.clone();
    }
    let is_number = schema["x-kubernetes-int-or-string"] == true;
    match schema["type"].as_str() {
        Some("boolean") => json!(true),
        Some("integer" | "number") => {
            let least = schema["minimum"].as_f64().unwrap_or(1.0).max(1.0);
            let most = schema["maximum"].as_f64().unwrap_or(least);
            json!(least.min(most).ceil() as i64)
        }
        Some("array") => json!([sample(&schema["items"])]),
        Some("object") => {
            // A Rust enum with data has one required field for each variant.
            let keys = required(schema).chain(required(&schema["oneOf"][0]));
            let fields = keys.map(|key| (key.to_owned(), sample(&schema["properties"][key])));
            let mut fields: Map<_, _> = fields.collect();
            if schema["additionalProperties"].is_object() {
                fields.insert(WORD.to_owned(), sample(&schema["additionalProperties"]));
            }
            fields.into()
        }
        _ if is_number => json!(1),
        _ => json!(formatted(schema).unwrap_or(WORD)),
    }
}

fn formatted(schema: &Value) -> Option<&'static str> {
    let found = FORMATS.iter().find(|(name, _)| schema["format"] == *name);
    found.map(|(_, text)| *text)
}

fn is_in_range(schema: &Value, value: &Value) -> bool {
    value.as_f64().is_none_or(|number| {
        schema["minimum"].as_f64().is_none_or(|min| number >= min)
            && schema["maximum"].as_f64().is_none_or(|max| number <= max)
    })
}

fn properties(schema: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let properties = schema["properties"].as_object().into_iter().flatten();
    properties.map(|(key, property)| (key.as_str(), property))
}

fn required(schema: &Value) -> impl Iterator<Item = &str> {
    let names = schema["required"].as_array().into_iter().flatten();
    names.filter_map(Value::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_type_of_field_is_changed_added_and_removed_within_its_schema() {
        let text = json!({ "type": "string" });
        let schema = json!({ "required": ["replicas", "size", "tier"], "properties": {
            "backup": { "type": "object", "required": ["at"], "properties": {
                "at": { "type": "string", "format": "date" }, "keep": { "type": "integer" },
            } },
            "env": { "type": "object", "additionalProperties": text },
            "hosts": { "type": "array", "items": text },
            "replicas": { "type": "integer", "minimum": 1 },
            "size": { "x-kubernetes-int-or-string": true },
            "tier": { "type": "string", "enum": ["free", "paid"] },
            "tls": { "type": "boolean", "default": true },
        } });
        let spec = json!({
            "env": { "a/b": "c" }, "hosts": ["a"], "replicas": 1, "size": "9Gi", "tier": "free",
        });
        let edits = edits(&schema, &spec, "/spec", &mut Order::new(0));

        let describe = |edit: &Edit| format!("{} {}", edit.pointer, json!(edit.value));
        assert_eq!(
            Vec::from_iter(edits.iter().map(describe)),
            [
                r#"/spec/env/explore "explore""#,
                r#"/spec/env/a~1b "cx""#,
                "/spec/env/a~1b null",
                "/spec/env null",
                r#"/spec/hosts/- "explore""#,
                r#"/spec/hosts/0 "ax""#,
                "/spec/hosts/0 null",
                "/spec/hosts null",
                "/spec/replicas 2",
                r#"/spec/size "10Gi""#,
                r#"/spec/tier "paid""#,
                r#"/spec/backup {"at":"2026-01-02"}"#,
                r#"/spec/backup {"at":"2026-01-02","keep":1}"#,
                "/spec/tls false",
            ]
        );
        for edit in &edits {
            let mut object = json!({ "spec": spec });
            assert_eq!(edit.apply(&mut object), Some(()), "{edit:?}");
            assert_ne!(object["spec"], spec, "{edit:?}");
        }
    }
}
