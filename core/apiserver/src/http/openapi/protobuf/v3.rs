//! An OpenAPI v3 document as gnostic's `openapi.v3.Document`.

use serde_json::Value;

use super::{any, extended, head, inside, items, named, pair};
use luthier_object::wire::protobuf::document::{
    Encoding::{Double, Message, Scalar, With},
    Fields, message,
};

/// Returns the bytes around the entries of the paths and of the schemas, like [`super::frame`].
pub(in crate::http::openapi) fn frame(
    rest: &Value,
    security: &Value,
    paths: usize,
    schemas: usize,
) -> [Vec<u8>; 3] {
    const INFO: &Fields = &[("title", 1, Scalar), ("version", 6, Scalar)];
    const DOCUMENT: &Fields = &[("openapi", 1, Scalar), ("info", 2, Message(INFO))];
    let mut components = Vec::new();
    security_schemes(7, security, &mut components);
    components.extend(head(1, schemas));
    [
        head(4, paths),
        [head(5, components.len() + schemas), components].concat(),
        message(DOCUMENT, rest),
    ]
}

/// Encodes one path or one schema.
pub(in crate::http::openapi) fn entry(is_path: bool, name: &str, value: &Value) -> Vec<u8> {
    const PATH: &Fields = &[
        ("get", 4, With(operation)),
        ("put", 5, With(operation)),
        ("post", 6, With(operation)),
        ("delete", 7, With(operation)),
        ("options", 8, With(operation)),
        ("head", 9, With(operation)),
        ("patch", 10, With(operation)),
        ("parameters", 13, With(parameters)),
    ];
    let encoding = if is_path {
        Message(PATH)
    } else {
        With(schema_or_reference)
    };
    let mut out = Vec::new();
    pair(1, name, encoding, value, &mut out);
    out
}

fn operation(number: u32, value: &Value, out: &mut Vec<u8>) {
    const OPERATION: &Fields = &[
        ("tags", 1, Scalar),
        ("operationId", 5, Scalar),
        ("parameters", 6, With(parameters)),
        ("requestBody", 7, With(request_body)),
        ("responses", 8, With(responses)),
    ];
    extended(number, OPERATION, 13, value, out);
}

fn parameters(number: u32, value: &Value, out: &mut Vec<u8>) {
    const PARAMETER: &Fields = &[
        ("name", 1, Scalar),
        ("in", 2, Scalar),
        ("required", 4, Scalar),
        ("schema", 10, With(schema_or_reference)),
    ];
    items(value).for_each(|item| inside(&[number, 1], Message(PARAMETER), item, out));
}

fn request_body(number: u32, value: &Value, out: &mut Vec<u8>) {
    const BODY: &Fields = &[("content", 2, With(content)), ("required", 3, Scalar)];
    inside(&[number, 1], Message(BODY), value, out);
}

fn responses(number: u32, value: &Value, out: &mut Vec<u8>) {
    const RESPONSE: &Fields = &[("description", 1, Scalar), ("content", 3, With(content))];
    let response = With(|n, v, out| inside(&[n, 1], Message(RESPONSE), v, out));
    named(number, 2, response, value, out);
}

fn content(number: u32, value: &Value, out: &mut Vec<u8>) {
    const MEDIA_TYPE: &Fields = &[("schema", 1, With(schema_or_reference))];
    named(number, 1, Message(MEDIA_TYPE), value, out);
}

fn security_schemes(number: u32, value: &Value, out: &mut Vec<u8>) {
    const SCHEME: &Fields = &[("type", 1, Scalar), ("name", 3, Scalar), ("in", 4, Scalar)];
    let scheme = With(|n, v, out| inside(&[n, 1], Message(SCHEME), v, out));
    named(number, 1, scheme, value, out);
}

fn schemas(number: u32, value: &Value, out: &mut Vec<u8>) {
    named(number, 1, With(schema_or_reference), value, out);
}

fn schema_list(number: u32, value: &Value, out: &mut Vec<u8>) {
    items(value).for_each(|item| schema_or_reference(number, item, out));
}

fn schema_or_reference(number: u32, value: &Value, out: &mut Vec<u8>) {
    match value.get("$ref") {
        Some(reference) => inside(&[number, 2, 1], Scalar, reference, out),
        None => inside(&[number, 1], With(schema), value, out),
    }
}

fn schema(number: u32, value: &Value, out: &mut Vec<u8>) {
    const DOCS: &Fields = &[("description", 1, Scalar), ("url", 2, Scalar)];
    const SCHEMA: &Fields = &[
        ("nullable", 1, Scalar),
        ("externalDocs", 6, Message(DOCS)),
        ("example", 7, With(any)),
        ("title", 9, Scalar),
        ("multipleOf", 10, Double),
        ("maximum", 11, Double),
        ("exclusiveMaximum", 12, Scalar),
        ("minimum", 13, Double),
        ("exclusiveMinimum", 14, Scalar),
        ("maxLength", 15, Scalar),
        ("minLength", 16, Scalar),
        ("pattern", 17, Scalar),
        ("maxItems", 18, Scalar),
        ("minItems", 19, Scalar),
        ("uniqueItems", 20, Scalar),
        ("maxProperties", 21, Scalar),
        ("minProperties", 22, Scalar),
        ("required", 23, Scalar),
        (
            "enum",
            24,
            With(|n, v, out| items(v).for_each(|item| any(n, item, out))),
        ),
        ("type", 25, Scalar),
        ("allOf", 26, With(schema_list)),
        ("oneOf", 27, With(schema_list)),
        ("anyOf", 28, With(schema_list)),
        ("not", 29, With(schema)),
        (
            "items",
            30,
            With(|n, v, out| inside(&[n, 1], With(schema_or_reference), v, out)),
        ),
        ("properties", 31, With(schemas)),
        ("additionalProperties", 32, With(additional)),
        ("default", 33, With(default)),
        ("description", 34, Scalar),
        ("format", 35, Scalar),
    ];
    extended(number, SCHEMA, 36, value, out);
}

fn additional(number: u32, value: &Value, out: &mut Vec<u8>) {
    match value {
        Value::Bool(_) => inside(&[number, 2], Scalar, value, out),
        _ => inside(&[number, 1], With(schema_or_reference), value, out),
    }
}

/// Appends a default. gnostic has no form for an object or an array, and leaves the message empty.
fn default(number: u32, value: &Value, out: &mut Vec<u8>) {
    match value {
        Value::Number(_) => inside(&[number, 1], Double, value, out),
        Value::Bool(_) => inside(&[number, 2], Scalar, value, out),
        Value::String(_) => inside(&[number, 3], Scalar, value, out),
        _ => inside(&[number], Message(&[]), &Value::Null, out),
    }
}
