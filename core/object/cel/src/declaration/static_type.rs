//! The types of expressions.

use crate::declaration::Declaration;
use std::{fmt, sync::Arc};

/// The static type of an expression or a variable.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Type {
    /// A value whose type is known only when it is evaluated.
    Dyn,
    /// `google.protobuf.Any`, which is checked like `dyn`.
    Any,
    /// The type of `null`.
    Null,
    /// `bool`
    Bool,
    /// A signed integer of 64 bits.
    Int,
    /// An unsigned integer of 64 bits.
    Uint,
    /// `double`
    Double,
    /// `string`
    String,
    /// `bytes`
    Bytes,
    /// `google.protobuf.Duration`
    Duration,
    /// `google.protobuf.Timestamp`
    Timestamp,
    /// The type of a type, such as the result of `type(1)`.
    Meta,
    /// A list, with the type of its items.
    List(Arc<Type>),
    /// A map, with the types of its keys and values.
    Map(Arc<Type>, Arc<Type>),
    /// A value that may be absent.
    Optional(Arc<Type>),
    /// An object with declared fields.
    Object(Arc<Declaration>),
    /// A type of a library, by name.
    Opaque(&'static str),
    /// A type that is still to be inferred.
    #[doc(hidden)]
    Parameter(usize),
}

impl Type {
    /// The type of the variable `authorizer`.
    pub const AUTHORIZER: Self = Self::Opaque("kubernetes.authorization.Authorizer");
    /// The type of the variable `authorizer.requestResource`.
    pub const RESOURCE_CHECK: Self = Self::Opaque("kubernetes.authorization.ResourceCheck");

    /// Returns the type of a list.
    pub fn list(items: Self) -> Self {
        Self::List(items.into())
    }

    /// Returns the type of a map.
    pub fn map(keys: Self, values: Self) -> Self {
        Self::Map(keys.into(), values.into())
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Dyn | Self::Parameter(_) => "dyn",
            Self::Any => "any",
            Self::Null => "null",
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Double => "double",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Duration => "duration",
            Self::Timestamp => "timestamp",
            Self::Meta => "type",
            Self::List(items) => return write!(f, "list({items})"),
            Self::Map(keys, values) => return write!(f, "map({keys}, {values})"),
            Self::Optional(inner) => return write!(f, "optional_type({inner})"),
            Self::Object(declaration) => declaration.name(),
            Self::Opaque(name) => name,
        })
    }
}
