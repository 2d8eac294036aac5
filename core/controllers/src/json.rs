//! Conversions between API objects and JSON.
//!
//! They all go through text, whose codecs the requests need anyway. `json!` and `from_value` would
//! each compile another codec for every type within the object.

use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

pub(crate) fn to_bytes(object: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(object).expect("API objects always serialize to JSON")
}

/// Encodes an API object with one more field, whose `value` is already JSON.
pub(crate) fn with_field(object: &impl Serialize, name: &str, value: &[u8]) -> Vec<u8> {
    let bytes = to_bytes(object);
    let open = &bytes[..bytes.len() - 1];
    [open, b",\"", name.as_bytes(), b"\":", value, b"}"].concat()
}

/// Fails if the object is nested more deeply than a response may be.
pub(crate) fn to_value(object: &impl Serialize) -> serde_json::Result<Value> {
    serde_json::from_str(&serde_json::to_string(object)?)
}

pub(crate) fn from_value<T: DeserializeOwned>(value: &Value) -> serde_json::Result<T> {
    serde_json::from_str(&value.to_string())
}
