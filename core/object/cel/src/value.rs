//! The values of expressions. Lists and objects in a tree are read when they are used.

mod collections;
mod compare;
mod json;

pub use collections::{List, Map};

use crate::{error::Error, formats::Timestamp};
use std::{any::Any, fmt, ops::Deref, sync::Arc};

/// The value of a variable or an expression. A clone shares its content.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Value<'a> {
    /// `null`
    Null,
    /// `bool`
    Bool(bool),
    /// `int`
    Int(i64),
    /// `uint`
    Uint(u64),
    /// `double`
    Double(f64),
    /// `string`
    String(Text<'a>),
    /// `bytes`
    Bytes(Arc<[u8]>),
    /// A duration in nanoseconds.
    Duration(i64),
    /// A timestamp.
    Timestamp(Timestamp),
    /// A type, by name.
    Type(Text<'a>),
    /// A list.
    List(List<'a>),
    /// A map or an object.
    Map(Map<'a>),
    /// A value that may be absent.
    Optional(Option<Arc<Value<'a>>>),
    /// A value of a library's type, such as a quantity.
    Opaque(Arc<dyn Opaque>),
    /// Data that does not match its schema. An expression that reads it fails with this error.
    Invalid(Error),
}

/// A string that is borrowed or shared.
#[derive(Clone, Debug)]
pub enum Text<'a> {
    /// A part of a tree or of the expression.
    Borrowed(&'a str),
    /// A computed string.
    Shared(Arc<str>),
}

/// A value of a library's type.
pub trait Opaque: Any + fmt::Debug + Send + Sync {
    /// Returns the name of the type, such as `kubernetes.Quantity`.
    fn type_name(&self) -> &'static str;

    /// Returns whether `other` is of this type, and equal.
    fn equals(&self, other: &dyn Any) -> bool;
}

impl<'a> Value<'a> {
    /// `null`
    pub const NULL: Self = Self::Null;

    /// Creates an optional value.
    pub fn optional(value: Option<Self>) -> Self {
        Self::Optional(value.map(Arc::new))
    }

    pub(crate) fn opaque(value: impl Opaque) -> Self {
        Self::Opaque(Arc::new(value))
    }

    /// Returns the value if it is a `bool`.
    pub fn as_bool(&self) -> Option<bool> {
        if let Self::Bool(value) = self {
            Some(*value)
        } else {
            None
        }
    }

    /// Returns the value if it is a `string`.
    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(text) = self {
            Some(text)
        } else {
            None
        }
    }

    pub(crate) fn downcast<T: Opaque>(&self) -> Option<&T> {
        let Self::Opaque(value) = self else {
            return None;
        };
        (&**value as &dyn Any).downcast_ref()
    }

    /// Returns whether the value is `null`.
    pub fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    /// Returns the items if the value is a list.
    pub fn to_list(&self) -> Option<Vec<Self>> {
        if let Self::List(list) = self {
            Some(list.iter().collect())
        } else {
            None
        }
    }

    /// Returns the name that `type` gives the value.
    pub fn type_name(&self) -> &'a str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::String(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Timestamp(_) => "google.protobuf.Timestamp",
            Self::Type(_) => "type",
            Self::List(_) => "list",
            Self::Map(map) => map.type_name(),
            Self::Optional(_) => "optional_type",
            Self::Opaque(value) => value.type_name(),
            Self::Invalid(_) => "error",
        }
    }

    /// Returns the number of characters, bytes, items or entries; 1 for other values.
    pub(crate) fn size(&self) -> u64 {
        (match self {
            Self::String(text) => text.chars().count(),
            Self::Bytes(bytes) => bytes.len(),
            Self::List(list) => list.len(),
            Self::Map(map) => map.len(),
            Self::Optional(Some(inner)) => return inner.size(),
            _ => 1,
        }) as u64
    }

    /// Returns the error of an invalid value.
    pub(crate) fn checked(self) -> Result<Self, Error> {
        match self {
            Self::Invalid(error) => Err(error),
            valid => Ok(valid),
        }
    }
}

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Self::Borrowed(text) => text,
            Self::Shared(text) => text,
        }
    }
}

impl From<bool> for Value<'_> {
    fn from(value: bool) -> Self {
        Self::Bool(value)
    }
}

impl From<i64> for Value<'_> {
    fn from(value: i64) -> Self {
        Self::Int(value)
    }
}

impl<'a> From<&'a str> for Value<'a> {
    fn from(text: &'a str) -> Self {
        Self::String(Text::Borrowed(text))
    }
}

impl From<String> for Value<'_> {
    fn from(text: String) -> Self {
        Self::String(Text::Shared(text.into()))
    }
}
