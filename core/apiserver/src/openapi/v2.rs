//! The single OpenAPI v2 document, for clients that do not support v3.

use serde_json::{Map, Value, json};

use super::schemas::Schemas;
use super::{Source, operations};
use crate::kinds::Kind;

/// Renders the document at `/openapi/v2`.
pub fn v2(source: Source<'_>) -> Value {
    part(source, |_| true)
}

/// Returns the document for the kinds that `wanted` selects.
pub(super) fn part(source: Source<'_>, wanted: impl Fn(&Kind) -> bool) -> Value {
    let mut schemas = Schemas::new(source).in_v2();
    if source.kinds.iter().any(|kind| !kind.custom && wanted(kind)) {
        schemas.describe_all();
    }
    let mut paths = Map::new();
    for kind in source.kinds.iter().filter(|kind| wanted(kind)) {
        operations::of_kind(&mut schemas, kind, &mut paths);
    }
    paths.values_mut().for_each(path);
    json!({
        "swagger": "2.0",
        "info": {"title": "Kubernetes", "version": "v1.36.0"},
        "paths": paths,
        "definitions": schemas.finish(),
        "securityDefinitions": {"BearerToken": {"type": "apiKey", "name": "authorization", "in": "header"}},
    })
}

/// Converts the operations of a path to v2, in which bodies are parameters and a response has one
/// schema.
fn path(path: &mut Value) {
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
