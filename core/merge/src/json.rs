//! A JSON tree that keeps the digits of numbers and the order of fields, unlike `Value`.

use indexmap::IndexMap;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::{Value, value::RawValue};
use std::fmt;

/// The depth at which serde_json stops decoding.
const MAX_DEPTH: usize = 128;

pub(crate) type Fields = IndexMap<String, Json>;

/// A JSON value. Equality ignores the order of fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Json {
    Object(Fields),
    Array(Vec<Json>),
    /// Any other text, also a container that is too deep or malformed.
    Scalar(String),
}

impl Json {
    pub(crate) fn parse(text: &str) -> Self {
        Self::parse_at(text.trim(), 0)
    }

    fn parse_at(text: &str, depth: usize) -> Self {
        let child = |raw: &RawValue| Self::parse_at(raw.get(), depth + 1);
        let parsed = match text.bytes().next() {
            _ if depth > MAX_DEPTH => None,
            Some(b'{') => raw_fields(text).map(|fields| {
                let fields = fields.into_iter().map(|(name, raw)| (name, child(raw)));
                Self::Object(fields.collect())
            }),
            Some(b'[') => serde_json::from_str::<Vec<&RawValue>>(text)
                .ok()
                .map(|items| Self::Array(items.into_iter().map(child).collect())),
            // Encoders escape different characters.
            Some(b'"') if text.contains('\\') => serde_json::from_str::<String>(text)
                .ok()
                .map(|string| Self::Scalar(quoted(&string))),
            _ => None,
        };
        parsed.unwrap_or_else(|| Self::Scalar(text.to_owned()))
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self, Self::Scalar(text) if text == "null")
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Self> {
        match self {
            Self::Object(fields) => fields.get(name),
            _ => None,
        }
    }

    /// Returns the items of an array, and none for another value.
    pub(crate) fn items(&self) -> &[Self] {
        match self {
            Self::Array(items) => items,
            _ => &[],
        }
    }

    /// Returns about the length of the text.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Object(fields) => fields
                .iter()
                .map(|(name, it)| name.len() + it.bytes())
                .sum(),
            Self::Array(items) => items.iter().map(|item| 1 + item.bytes()).sum(),
            Self::Scalar(text) => text.len(),
        }
    }

    /// Returns the fields of an object that are neither null nor containers.
    pub(crate) fn scalar_fields(&self) -> impl Iterator<Item = (&str, &str)> {
        let fields = match self {
            Self::Object(fields) => Some(fields),
            _ => None,
        };
        let fields = fields.into_iter().flatten();
        fields.filter_map(|(name, value)| match value {
            Self::Scalar(text) if !value.is_null() => Some((name.as_str(), text.as_str())),
            _ => None,
        })
    }

    /// Returns whether this is `other`, except for fields that are absent or null there.
    pub(crate) fn extends(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Object(own), Self::Object(other)) => other.iter().all(|(name, other)| {
                own.get(name)
                    .is_some_and(|own| other.is_null() || own.extends(other))
            }),
            (Self::Array(own), Self::Array(other)) => {
                own.len() == other.len() && own.iter().zip(other).all(|(a, b)| a.extends(b))
            }
            _ => self == other,
        }
    }

    /// Returns a text that is equal for equal values.
    pub(crate) fn ordered_key(&self) -> String {
        self.key(false)
    }

    /// Returns a text that also ignores the order of arrays, in which encodings of a set differ.
    pub(crate) fn unordered_key(&self) -> String {
        self.key(true)
    }

    fn key(&self, sorts_arrays: bool) -> String {
        match self {
            Self::Object(fields) => {
                let entries = fields
                    .iter()
                    .map(|(name, value)| entry(name, value.key(sorts_arrays)));
                let mut entries = Vec::from_iter(entries);
                entries.sort();
                format!("{{{}}}", entries.join(","))
            }
            Self::Array(items) => {
                let mut items = Vec::from_iter(items.iter().map(|item| item.key(sorts_arrays)));
                if sorts_arrays {
                    items.sort();
                }
                format!("[{}]", items.join(","))
            }
            Self::Scalar(text) => text.clone(),
        }
    }
}

impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let comma = |at: usize| if at == 0 { "" } else { "," };
        match self {
            Self::Object(fields) => {
                f.write_str("{")?;
                for (at, (name, value)) in fields.iter().enumerate() {
                    write!(f, "{}{}:{value}", comma(at), quoted(name))?;
                }
                f.write_str("}")
            }
            Self::Array(items) => {
                f.write_str("[")?;
                for (at, item) in items.iter().enumerate() {
                    write!(f, "{}{item}", comma(at))?;
                }
                f.write_str("]")
            }
            Self::Scalar(text) => f.write_str(text),
        }
    }
}

/// Returns the text of one field of an object.
pub(crate) fn entry(name: &str, value: impl fmt::Display) -> String {
    format!("{}:{value}", quoted(name))
}

fn quoted(string: &str) -> String {
    Value::from(string).to_string()
}

fn raw_fields(text: &str) -> Option<Vec<(String, &RawValue)>> {
    struct InOrder;

    impl<'de> Visitor<'de> for InOrder {
        type Value = Vec<(String, &'de RawValue)>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            std::iter::from_fn(|| map.next_entry().transpose()).collect()
        }
    }

    let mut deserializer = serde_json::Deserializer::from_str(text);
    deserializer.deserialize_map(InOrder).ok()
}
