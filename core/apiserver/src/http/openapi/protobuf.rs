//! The OpenAPI v2 document as gnostic's `openapi.v2.Document`, the only form that client-go reads,
//! and the encodings that it shares with v3.

pub(super) mod v3;

use serde_json::Value;

use luthier_object::wire::protobuf::document::{
    Encoding::{self, Double, Message, Scalar, With},
    Fields, field, message,
};
use luthier_object::wire::protobuf::field::{bytes, integer};

/// Returns the bytes before, between and after the entries of the paths and of the schemas, which
/// have these lengths. `rest` has the document's other members.
pub(super) fn frame(rest: &Value, paths: usize, schemas: usize) -> [Vec<u8>; 3] {
    const DOCUMENT: &Fields = &[
        ("swagger", 1, Scalar),
        (
            "info",
            2,
            Message(&[("title", 1, Scalar), ("version", 2, Scalar)]),
        ),
        (
            "securityDefinitions",
            13,
            With(|n, v, out| named(n, 1, With(api_key), v, out)),
        ),
    ];
    [head(8, paths), head(9, schemas), message(DOCUMENT, rest)]
}

/// Encodes one path or one schema.
pub(super) fn entry(is_path: bool, name: &str, value: &Value) -> Vec<u8> {
    let (number, encoding) = if is_path {
        (2, Message(PATH))
    } else {
        (1, With(schema))
    };
    let mut out = Vec::new();
    pair(number, name, encoding, value, &mut out);
    out
}

/// Returns the tag and the length of a message. They differ from an integer only in the wire type.
fn head(number: u32, length: usize) -> Vec<u8> {
    let mut out = Vec::new();
    integer(number, length as i64, &mut out);
    out[0] |= 2;
    out
}

const PATH: &Fields = &[
    ("get", 2, With(operation)),
    ("put", 3, With(operation)),
    ("post", 4, With(operation)),
    ("delete", 5, With(operation)),
    ("options", 6, With(operation)),
    ("head", 7, With(operation)),
    ("patch", 8, With(operation)),
    ("parameters", 9, With(parameters)),
];

const OPERATION: &Fields = &[
    ("tags", 1, Scalar),
    ("operationId", 5, Scalar),
    ("produces", 6, Scalar),
    ("consumes", 7, Scalar),
    ("parameters", 8, With(parameters)),
    (
        "responses",
        9,
        With(|n, v, out| named(n, 1, With(response), v, out)),
    ),
];

const SCHEMA: &Fields = &[
    ("$ref", 1, Scalar),
    ("format", 2, Scalar),
    ("title", 3, Scalar),
    ("description", 4, Scalar),
    ("default", 5, With(any)),
    ("multipleOf", 6, Double),
    ("maximum", 7, Double),
    ("exclusiveMaximum", 8, Scalar),
    ("minimum", 9, Double),
    ("exclusiveMinimum", 10, Scalar),
    ("maxLength", 11, Scalar),
    ("minLength", 12, Scalar),
    ("pattern", 13, Scalar),
    ("maxItems", 14, Scalar),
    ("minItems", 15, Scalar),
    ("uniqueItems", 16, Scalar),
    ("maxProperties", 17, Scalar),
    ("minProperties", 18, Scalar),
    ("required", 19, Scalar),
    (
        "enum",
        20,
        With(|n, v, out| items(v).for_each(|item| any(n, item, out))),
    ),
    ("additionalProperties", 21, With(additional)),
    (
        "type",
        22,
        With(|n, v, out| inside(&[n, 1], Scalar, v, out)),
    ),
    (
        "items",
        23,
        With(|n, v, out| inside(&[n, 1], With(schema), v, out)),
    ),
    ("properties", 25, With(schemas)),
    (
        "externalDocs",
        29,
        Message(&[("description", 1, Scalar), ("url", 2, Scalar)]),
    ),
    ("example", 30, With(any)),
];

fn operation(number: u32, value: &Value, out: &mut Vec<u8>) {
    extended(number, OPERATION, 13, value, out);
}

fn schema(number: u32, value: &Value, out: &mut Vec<u8>) {
    extended(number, SCHEMA, 31, value, out);
}

fn schemas(number: u32, value: &Value, out: &mut Vec<u8>) {
    named(number, 1, With(schema), value, out);
}

fn additional(number: u32, value: &Value, out: &mut Vec<u8>) {
    match value {
        Value::Bool(_) => inside(&[number, 2], Scalar, value, out),
        _ => inside(&[number, 1], With(schema), value, out),
    }
}

fn response(number: u32, value: &Value, out: &mut Vec<u8>) {
    const RESPONSE: &Fields = &[
        ("description", 1, Scalar),
        (
            "schema",
            2,
            With(|n, v, out| inside(&[n, 1], With(schema), v, out)),
        ),
    ];
    inside(&[number, 1], Message(RESPONSE), value, out);
}

fn api_key(number: u32, value: &Value, out: &mut Vec<u8>) {
    const KEY: &Fields = &[("type", 1, Scalar), ("name", 2, Scalar), ("in", 3, Scalar)];
    inside(&[number, 2], Message(KEY), value, out);
}

fn parameters(number: u32, value: &Value, out: &mut Vec<u8>) {
    const BODY: &Fields = &[
        ("name", 2, Scalar),
        ("in", 3, Scalar),
        ("required", 4, Scalar),
        ("schema", 5, With(schema)),
    ];
    const IN_QUERY: &Fields = &[
        ("required", 1, Scalar),
        ("in", 2, Scalar),
        ("name", 4, Scalar),
        ("type", 6, Scalar),
        ("uniqueItems", 20, Scalar),
    ];
    const IN_PATH: &Fields = &[
        ("required", 1, Scalar),
        ("in", 2, Scalar),
        ("name", 4, Scalar),
        ("type", 5, Scalar),
        ("uniqueItems", 19, Scalar),
    ];
    // The paths lead through ParametersItem, Parameter and NonBodyParameter, which are all oneofs.
    for parameter in items(value) {
        match parameter["in"].as_str() {
            Some("body") => inside(&[number, 1, 1], Message(BODY), parameter, out),
            Some("path") => inside(&[number, 1, 2, 4], Message(IN_PATH), parameter, out),
            _ => inside(&[number, 1, 2, 3], Message(IN_QUERY), parameter, out),
        }
    }
}

/// Appends any value. gnostic keeps it as YAML, of which JSON is a subset.
fn any(number: u32, value: &Value, out: &mut Vec<u8>) {
    inside(&[number, 2], Scalar, &value.to_string().into(), out);
}

/// Appends a message, with its `x-` members in the field `extensions`.
fn extended(number: u32, fields: &Fields, extensions: u32, value: &Value, out: &mut Vec<u8>) {
    let mut inner = message(fields, value);
    for (name, member) in members(value).filter(|(name, _)| name.starts_with("x-")) {
        pair(extensions, name, With(any), member, &mut inner);
    }
    bytes(number, &inner, out);
}

/// Appends a message that has a pair in the field `pairs` for each member of an object.
fn named(number: u32, pairs: u32, encoding: Encoding, value: &Value, out: &mut Vec<u8>) {
    let mut inner = Vec::new();
    members(value).for_each(|(name, member)| pair(pairs, name, encoding, member, &mut inner));
    bytes(number, &inner, out);
}

fn pair(number: u32, name: &str, encoding: Encoding, value: &Value, out: &mut Vec<u8>) {
    let mut inner = Vec::new();
    bytes(1, name.as_bytes(), &mut inner);
    field(2, encoding, value, &mut inner);
    bytes(number, &inner, out);
}

/// Appends a value within messages that have nothing else. `path` has the outermost field first.
fn inside(path: &[u32], encoding: Encoding, value: &Value, out: &mut Vec<u8>) {
    match path {
        [] => {}
        [number] => field(*number, encoding, value, out),
        [number, rest @ ..] => {
            let mut inner = Vec::new();
            inside(rest, encoding, value, &mut inner);
            bytes(*number, &inner, out);
        }
    }
}

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
