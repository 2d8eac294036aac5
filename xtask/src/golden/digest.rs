//! Digests of OpenAPI documents, which are too large to record in full. The README of the
//! recordings defines the format.

use super::compare::text;
use serde_json::{Map, Value, json};

pub(crate) fn of(name: &str, document: Value) -> Value {
    // Some documents are served as text/plain.
    let document = match &document {
        Value::String(s) => serde_json::from_str(s).unwrap_or(document),
        _ => document,
    };
    if !document.is_object() {
        return document;
    }
    match name {
        "openapi-index" => index(&document),
        "openapi-builtin" => builtin(openapi(&document)),
        "openapi-noid" => without_ids(openapi(&document)),
        _ => openapi(&document),
    }
}

fn foreign(s: &str) -> bool {
    s.contains(".example.com")
}

fn index(document: &Value) -> Value {
    let paths = document.get("paths").and_then(Value::as_object);
    let mut paths: Vec<_> = paths
        .into_iter()
        .flat_map(Map::keys)
        .filter(|p| !foreign(p))
        .collect();
    paths.sort_unstable();
    json!({"paths": paths})
}

fn builtin(mut digest: Value) -> Value {
    if let Some(paths) = digest["paths"].as_object_mut() {
        paths.retain(|p, _| !foreign(p));
    }
    if let Some(schemas) = digest["schemas"].as_object_mut() {
        schemas.retain(|n, _| !n.starts_with("com.example."));
        for schema in schemas.values_mut() {
            if let Some(Value::Array(kinds)) = schema.get_mut("x-kubernetes-group-version-kind") {
                kinds.retain(|g| !g.as_str().is_some_and(|g| g.contains(".example.com/")));
            }
        }
    }
    digest
}

fn without_ids(mut digest: Value) -> Value {
    let paths = digest["paths"]
        .as_object_mut()
        .into_iter()
        .flat_map(Map::values_mut);
    for operation in paths
        .filter_map(Value::as_object_mut)
        .flat_map(Map::values_mut)
    {
        operation[0] = json!("");
    }
    digest
}

fn extensions(v: &Map<String, Value>) -> Map<String, Value> {
    let kept = v.iter().filter(|(k, _)| k.starts_with("x-kubernetes-"));
    kept.map(|(k, v)| (k.clone(), v.clone())).collect()
}

fn string<'a>(v: &'a Value, key: &str) -> &'a str {
    v.get(key).and_then(Value::as_str).unwrap_or("")
}

fn kind(v: &Value) -> String {
    [string(v, "group"), string(v, "version"), string(v, "kind")].join("/")
}

fn properties(v: &Value) -> Option<Value> {
    let all = v.get("properties")?.as_object()?;
    Some(Value::Object(
        all.iter().map(|(k, p)| (k.clone(), type_of(p))).collect(),
    ))
}

/// Describes a property's type as a string, or as an object if it has further attributes.
fn type_of(p: &Value) -> Value {
    let Some(o) = p.as_object() else {
        return p.clone();
    };
    let flat = |v: &Value| match type_of(v) {
        Value::String(s) => s,
        v => text(&v),
    };
    let only = match p.get("allOf").and_then(Value::as_array) {
        Some(all) if all.len() == 1 => all[0].get("$ref"),
        _ => None,
    };
    let reference = p.get("$ref").or(only).and_then(Value::as_str);
    let kind = p.get("type").and_then(Value::as_str);
    let mut t = if let Some(r) = reference {
        format!("ref:{}", r.rsplit('/').next().unwrap_or(r))
    } else if kind == Some("array") {
        format!("array<{}>", flat(p.get("items").unwrap_or(&json!({}))))
    } else if kind == Some("object") && p.get("additionalProperties").is_some_and(Value::is_object)
    {
        format!("map<{}>", flat(&p["additionalProperties"]))
    } else if let Some(Value::Array(all)) = p.get("oneOf") {
        format!(
            "oneOf<{}>",
            all.iter().map(flat).collect::<Vec<_>>().join(",")
        )
    } else {
        kind.unwrap_or("any").to_owned()
    };
    if !string(p, "format").is_empty() {
        t = format!("{t}:{}", string(p, "format"));
    }
    let mut more = extensions(o);
    for k in [
        "default",
        "enum",
        "nullable",
        "pattern",
        "minimum",
        "maximum",
        "minLength",
        "maxLength",
    ] {
        if let Some(v) = o.get(k) {
            more.insert(k.to_owned(), v.clone());
        }
    }
    if let Some(properties) = properties(p) {
        more.insert("properties".to_owned(), properties);
    }
    if more.is_empty() {
        return json!(t);
    }
    more.insert("type".to_owned(), json!(t));
    Value::Object(more)
}

fn openapi(document: &Value) -> Value {
    let schemas = document
        .get("definitions")
        .filter(|d| d.as_object().is_some_and(|d| !d.is_empty()));
    let schemas = schemas.or_else(|| document.pointer("/components/schemas"));
    let schemas = schemas.and_then(Value::as_object).into_iter().flatten();
    let paths = document
        .get("paths")
        .and_then(Value::as_object)
        .into_iter()
        .flatten();
    json!({
        "schemas": schemas.map(|(n, s)| (n.clone(), schema(s))).collect::<Map<_, _>>(),
        "paths": paths.map(|(p, item)| (p.clone(), operations(item))).collect::<Map<_, _>>(),
    })
}

fn schema(s: &Value) -> Value {
    let mut out = s.as_object().map(extensions).unwrap_or_default();
    if let Some(Value::Array(kinds)) = out.get_mut("x-kubernetes-group-version-kind") {
        let mut texts: Vec<_> = kinds.iter().map(kind).collect();
        texts.sort_unstable();
        *kinds = texts.into_iter().map(Value::from).collect();
    }
    out.extend(properties(s).map(|p| ("properties".to_owned(), p)));
    if let Some(Value::Array(required)) = s.get("required")
        && !required.is_empty()
    {
        let mut required = required.clone();
        required.sort_by_key(text);
        out.insert("required".to_owned(), Value::Array(required));
    }
    let mut t = s
        .get("type")
        .and_then(Value::as_str)
        .unwrap_or("any")
        .to_owned();
    if !string(s, "format").is_empty() {
        t = format!("{t}:{}", string(s, "format"));
    }
    out.insert("type".to_owned(), json!(t));
    Value::Object(out)
}

fn operations(item: &Value) -> Value {
    let names = |v: &Value| -> Vec<String> {
        let all = v
            .get("parameters")
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        all.filter_map(|p| p.get("name")?.as_str().map(str::to_owned))
            .collect()
    };
    let mut out = Map::new();
    for verb in ["get", "put", "post", "delete", "patch", "head", "options"] {
        let Some(op) = item.get(verb).filter(|op| op.is_object()) else {
            continue;
        };
        let mut parameters = [names(op), names(item)].concat();
        parameters.sort_unstable();
        let responses = op.get("responses").and_then(Value::as_object);
        let mut responses: Vec<_> = responses.into_iter().flat_map(Map::keys).collect();
        responses.sort_unstable();
        let about = kind(
            op.get("x-kubernetes-group-version-kind")
                .unwrap_or(&Value::Null),
        );
        let digest = json!([
            string(op, "operationId"),
            string(op, "x-kubernetes-action"),
            about,
            responses,
            parameters
        ]);
        out.insert(verb.to_owned(), digest);
    }
    Value::Object(out)
}
