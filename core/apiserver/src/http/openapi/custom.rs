//! The schema of a custom resource as it is published.
//!
//! OpenAPI v3 has the definition's schema. OpenAPI v2 cannot express all of it, and a client that
//! validates by v2 must not reject what the server accepts, so there it is made less strict.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/controller/openapi/v2/conversion.go`.

use serde_json::{Map, Value, json};

const PRESERVES: &str = "x-kubernetes-preserve-unknown-fields";

/// Returns the published form of a version's `openAPIV3Schema`. `members` has the schemas of
/// `apiVersion`, `kind` and `metadata`.
pub(super) fn publish(schema: Option<Value>, members: &Map<String, Value>, v2: bool) -> Value {
    let Some(Value::Object(mut root)) = schema.filter(|schema| !v2 || schema[PRESERVES] != true)
    else {
        return json!({"type": "object"});
    };
    convert(&mut root, members, v2);
    add_members(&mut root, members);
    root.into()
}

fn convert(schema: &mut Map<String, Value>, members: &Map<String, Value>, v2: bool) {
    if v2 {
        weaken(schema);
    } else if is_set(schema, "x-kubernetes-int-or-string")
        && !schema.contains_key("anyOf")
        && !schema.contains_key("allOf")
    {
        schema.insert(
            "anyOf".into(),
            json!([{"type": "integer"}, {"type": "string"}]),
        );
    }
    for (keyword, value) in schema.iter_mut() {
        let children: Vec<&mut Value> = match (keyword.as_str(), value) {
            ("properties", Value::Object(properties)) => properties.values_mut().collect(),
            ("items" | "additionalProperties", child) => vec![child],
            _ => continue,
        };
        for child in children.into_iter().filter_map(Value::as_object_mut) {
            convert(child, members, v2);
        }
    }
    if is_set(schema, "x-kubernetes-embedded-resource") && !(v2 && is_set(schema, PRESERVES)) {
        add_members(schema, members);
        if let Value::Array(required) = schema.entry("required").or_insert_with(|| json!([])) {
            for name in ["kind", "apiVersion"].map(Value::from) {
                if !required.contains(&name) {
                    required.push(name);
                }
            }
        }
    }
}

/// Removes from one schema what v2 cannot express, and what would be too strict without that.
fn weaken(schema: &mut Map<String, Value>) {
    for keyword in ["allOf", "oneOf", "anyOf", "not", "default"] {
        schema.remove(keyword);
    }
    let nullable = schema.remove("nullable") == Some(true.into());
    let preserves = is_set(schema, PRESERVES);
    if nullable || preserves {
        schema.remove("items");
        schema.remove("properties");
    }
    let untyped = match schema.get("type").and_then(Value::as_str) {
        Some("array") => !schema.contains_key("items"),
        Some("object") => preserves,
        _ => false,
    };
    if nullable || untyped {
        schema.remove("type");
    }
    // To a v2 client, a member that is null is missing.
    if let Some(Value::Array(mut required)) = schema.remove("required") {
        let is_nullable = |schema: Option<&Value>| schema.is_some_and(|s| s["nullable"] == true);
        let property = |name: &Value| schema.get("properties")?.get(name.as_str()?);
        required.retain(|name| !is_nullable(property(name)));
        if !required.is_empty() && !is_nullable(schema.get("additionalProperties")) {
            schema.insert("required".into(), required.into());
        }
    }
}

fn add_members(schema: &mut Map<String, Value>, members: &Map<String, Value>) {
    if let Value::Object(properties) = schema.entry("properties").or_insert_with(|| json!({})) {
        properties.extend(members.clone());
    }
}

fn is_set(schema: &Map<String, Value>, keyword: &str) -> bool {
    schema.get(keyword).is_some_and(|value| *value == true)
}
