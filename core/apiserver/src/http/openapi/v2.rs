//! The single OpenAPI v2 document, for clients that do not support v3.

use serde_json::{Map, Value, json};

use super::{
    Remote,
    part::{Dialect, Part, Writer},
};
use std::collections::BTreeSet;

/// Returns the paths of the aggregated APIs, with the schemas that they need. A name in `defined`
/// keeps its local schema. A document that is malformed or incomplete is left out, because clients
/// would reject the whole.
pub(super) fn aggregated(remote: &Remote, mut defined: BTreeSet<String>, dialect: Dialect) -> Part {
    let mut writer = Writer::new(dialect);
    let mut seen = BTreeSet::new();
    let is_aggregated = |path: &str| {
        remote
            .paths
            .iter()
            .any(|own| path.starts_with(&format!("/{own}/")))
    };
    for text in &remote.v2 {
        let document: Value = serde_json::from_slice(text).unwrap_or_default();
        let mut paths = document["paths"].as_object().cloned().unwrap_or_default();
        paths.retain(|path, _| is_aggregated(path) && !seen.contains(path));
        let (mut wanted, mut schemas) = (Vec::new(), Map::new());
        paths
            .values_mut()
            .for_each(|path| resolve(path, &document["parameters"], &mut wanted));
        while let Some(name) = wanted.pop() {
            if !defined.contains(&name) && !schemas.contains_key(&name) {
                let mut schema = document["definitions"][&name].clone();
                resolve(&mut schema, &Value::Null, &mut wanted);
                schemas.insert(name, schema);
            }
        }
        if let Some((name, _)) = schemas.iter().find(|(_, schema)| !schema.is_object()) {
            tracing::warn!(
                name,
                "the OpenAPI v2 document of an aggregated API lacks a definition"
            );
            continue;
        }
        for (path, operations) in paths {
            writer.add_path(&path, &operations);
            seen.insert(path);
        }
        for (name, schema) in schemas {
            defined.insert(name.clone());
            writer.add_schema(name, &schema);
        }
    }
    writer.finish(BTreeSet::new())
}

/// Replaces references to shared `parameters` by these, and collects references to schemas.
fn resolve(value: &mut Value, parameters: &Value, schemas: &mut Vec<String>) {
    let reference = value["$ref"].as_str().unwrap_or_default();
    if let Some(name) = reference.strip_prefix("#/parameters/") {
        *value = parameters[name].clone();
        return resolve(value, &Value::Null, schemas);
    }
    schemas.extend(
        reference
            .strip_prefix("#/definitions/")
            .map(|name| name.replace("~1", "/")),
    );
    match value {
        Value::Object(members) => members
            .values_mut()
            .for_each(|inner| resolve(inner, parameters, schemas)),
        Value::Array(items) => items
            .iter_mut()
            .for_each(|inner| resolve(inner, parameters, schemas)),
        _ => {}
    }
}

/// Converts the operations of a path to v2, in which bodies are parameters and a response has one
/// schema.
pub(super) fn convert_path(path: &mut Value) {
    for (method, operation) in path.as_object_mut().into_iter().flatten() {
        if method == "parameters" {
            operation
                .as_array_mut()
                .into_iter()
                .flatten()
                .for_each(parameter);
            continue;
        }
        let Some(operation) = operation.as_object_mut() else {
            continue;
        };
        let mut parameters = match operation.remove("parameters") {
            Some(Value::Array(parameters)) => parameters,
            _ => Vec::new(),
        };
        parameters.iter_mut().for_each(parameter);
        if let Some(body) = operation.remove("requestBody") {
            let content = body["content"].as_object().cloned().unwrap_or_default();
            let media: Vec<&str> = content.keys().map(String::as_str).collect();
            operation.insert("consumes".into(), media.into());
            let schema = content
                .values()
                .next()
                .map(|content| content["schema"].clone());
            parameters.push(json!({"name": "body", "in": "body", "required": body["required"], "schema": schema}));
        }
        if !parameters.is_empty() {
            operation.insert("parameters".into(), parameters.into());
        }
        let produced = operation["responses"]["200"]["content"].as_object();
        let produces: Vec<String> = produced.into_iter().flat_map(Map::keys).cloned().collect();
        operation.insert("produces".into(), produces.into());
        for response in operation
            .get_mut("responses")
            .and_then(Value::as_object_mut)
            .into_iter()
            .flatten()
            .map(|(_, value)| value)
        {
            if let Some(response) = response.as_object_mut()
                && let Some(content) = response.remove("content")
                && let Some(first) = content
                    .as_object()
                    .and_then(|content| content.values().next())
            {
                response.insert("schema".into(), first["schema"].clone());
            }
        }
    }
}

fn parameter(parameter: &mut Value) {
    if let Some(parameter) = parameter.as_object_mut()
        && let Some(Value::Object(schema)) = parameter.remove("schema")
    {
        parameter.extend(schema);
    }
}
