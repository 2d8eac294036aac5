//! Changes and comparisons of JSON that another version of its type may have written.
//!
//! Three texts take part in a change. `stored` is in the store. `before` is `stored` after decoding
//! and encoding, so it lacks what the type does not know. `after` is the encoding of the new value.

mod items;
mod merge;
mod probe;
#[cfg(test)]
mod tests;

pub(crate) use merge::merge;
#[cfg(feature = "fleet")]
pub(crate) use merge::with_defaults;

use serde::Serialize;
use serde_json::{Value, value::RawValue};
use std::{collections::BTreeMap, io};

/// The fields of an object, each as a slice of its text.
type Fields<'a> = BTreeMap<String, &'a str>;

/// Returns whether `value` encodes to exactly `json`. It allocates nothing if so.
pub(crate) fn encodes_to(value: &impl Serialize, json: &[u8]) -> bool {
    let mut rest = Expected(json);
    serde_json::to_writer(&mut rest, value).is_ok() && rest.0.is_empty()
}

/// A writer that accepts only these bytes.
struct Expected<'a>(&'a [u8]);

impl io::Write for Expected<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 = self
            .0
            .strip_prefix(bytes)
            .ok_or(io::ErrorKind::InvalidData)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns `value` with all arrays sorted, because two encodings of one set may differ in order.
pub(crate) fn unordered(value: &Value) -> Value {
    match value {
        Value::Array(items) => {
            let mut items = Vec::from_iter(items.iter().map(unordered));
            items.sort_by_cached_key(Value::to_string);
            items.into()
        }
        Value::Object(fields) => {
            let sorted = BTreeMap::from_iter(fields).into_iter();
            sorted
                .map(|(name, value)| (name.clone(), unordered(value)))
                .collect()
        }
        scalar => scalar.clone(),
    }
}

fn fields_of(json: &str) -> Option<Fields<'_>> {
    let fields: BTreeMap<String, &RawValue> = serde_json::from_str(json).ok()?;
    Some(
        fields
            .into_iter()
            .map(|(name, value)| (name, value.get()))
            .collect(),
    )
}

fn items_of(json: &str) -> Option<Vec<&str>> {
    let items: Vec<&RawValue> = serde_json::from_str(json).ok()?;
    Some(items.into_iter().map(RawValue::get).collect())
}

fn object(fields: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> String {
    let fields = fields
        .into_iter()
        .map(|(name, value)| format!("{}:{}", Value::from(name.as_ref()), value.as_ref()));
    format!("{{{}}}", Vec::from_iter(fields).join(","))
}
