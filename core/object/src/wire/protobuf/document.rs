//! Encodes JSON documents that are not in the table of kinds, by tables of their field numbers.

use serde_json::Value;

use super::field::{bytes, double, integer};

/// The fields of a message: the JSON member, the field number, and its encoding.
#[doc(hidden)]
pub type Fields = [(&'static str, u32, Encoding)];

/// The protobuf form of a JSON member. An array is a repeated field, except for `With`.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub enum Encoding {
    /// A string, a boolean or an integer.
    Scalar,
    /// A floating point number.
    Double,
    /// A message with these fields.
    Message(&'static Fields),
    /// Whatever the function appends for the field number and the value.
    With(fn(u32, &Value, &mut Vec<u8>)),
}

/// Encodes the members of `object` that `fields` names.
#[doc(hidden)]
pub fn message(fields: &Fields, object: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, number, encoding) in fields {
        if let Some(member) = object.get(name) {
            field(*number, *encoding, member, &mut out);
        }
    }
    out
}

/// Appends one field.
#[doc(hidden)]
pub fn field(number: u32, encoding: Encoding, value: &Value, out: &mut Vec<u8>) {
    match (encoding, value) {
        (Encoding::With(append), _) => append(number, value, out),
        (_, Value::Array(items)) => {
            items
                .iter()
                .for_each(|item| field(number, encoding, item, out));
        }
        (Encoding::Message(fields), _) => bytes(number, &message(fields, value), out),
        (Encoding::Double, _) => double(number, value.as_f64().unwrap_or_default(), out),
        (Encoding::Scalar, Value::String(text)) => bytes(number, text.as_bytes(), out),
        (Encoding::Scalar, Value::Bool(flag)) => integer(number, i64::from(*flag), out),
        (Encoding::Scalar, _) => integer(number, value.as_i64().unwrap_or_default(), out),
    }
}

/// Encodes an `APIGroupDiscoveryList` of `apidiscovery.k8s.io/v2`, with its envelope.
#[doc(hidden)]
pub fn discovery(list: &Value) -> Vec<u8> {
    use Encoding::{Message, Scalar};
    const KIND: &Fields = &[
        ("group", 1, Scalar),
        ("version", 2, Scalar),
        ("kind", 3, Scalar),
    ];
    const SUBRESOURCE: &Fields = &[
        ("subresource", 1, Scalar),
        ("responseKind", 2, Message(KIND)),
        ("verbs", 4, Scalar),
    ];
    const RESOURCE: &Fields = &[
        ("resource", 1, Scalar),
        ("responseKind", 2, Message(KIND)),
        ("scope", 3, Scalar),
        ("singularResource", 4, Scalar),
        ("verbs", 5, Scalar),
        ("shortNames", 6, Scalar),
        ("categories", 7, Scalar),
        ("subresources", 8, Message(SUBRESOURCE)),
    ];
    const VERSION: &Fields = &[
        ("version", 1, Scalar),
        ("resources", 2, Message(RESOURCE)),
        ("freshness", 3, Scalar),
    ];
    const GROUP: &Fields = &[
        ("metadata", 1, Message(&[("name", 1, Scalar)])),
        ("versions", 2, Message(VERSION)),
    ];
    let raw = message(
        &[("metadata", 1, Message(&[])), ("items", 2, Message(GROUP))],
        list,
    );
    super::envelope("apidiscovery.k8s.io/v2", "APIGroupDiscoveryList", &raw)
}
