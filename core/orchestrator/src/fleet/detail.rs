//! A driver's account of a run, such as its readiness or its result.

use serde::{Deserialize, Serialize};
use serde_json::Value;

const MAX_BYTES: usize = 16 << 10;
/// The JSON parser rejects a message or an entry with more than 128 levels in all.
const MAX_DEPTH: usize = 32;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Detail {
    Given(Value),
    /// There is none for this reason, which becomes a part of the work's message.
    Refused(String),
}

impl Detail {
    /// Refuses a value that exceeds the bounds. A part of it could be mistaken for the whole.
    pub(super) fn bounded(self) -> Self {
        let Self::Given(value) = &self else {
            return self;
        };
        if is_deeper(value, MAX_DEPTH) {
            return Self::Refused(format!("it has more than {MAX_DEPTH} levels"));
        }
        match value.to_string().len() {
            ..=MAX_BYTES => self,
            bytes => Self::Refused(format!(
                "it has {bytes} bytes of JSON, and the limit is {MAX_BYTES}"
            )),
        }
    }
}

fn is_deeper(value: &Value, levels: usize) -> bool {
    let exceeds = |inner| is_deeper(inner, levels - 1);
    match value {
        Value::Array(items) => levels == 0 || items.iter().any(exceeds),
        Value::Object(fields) => levels == 0 || fields.values().any(exceeds),
        _ => false,
    }
}
