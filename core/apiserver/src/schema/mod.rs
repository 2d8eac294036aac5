//! What a kind's objects are made of: one compact form for built-in kinds and for custom ones.
//!
//! A [`Schema`] is an arena of types; fields stand sorted by the [`hash`] of their name, so that a walk
//! over a [`Tree`](crate::tree::Tree) finds each by one binary search on integers. Everything that must know a kind
//! (strict decoding, defaulting, pruning, strategic merge, server-side apply, OpenAPI) walks this.
//!
//! ```
//! use luthier_apiserver::kinds::Table;
//! use luthier_apiserver::schema::Shape;
//!
//! let table = Table::builtin();
//! let pods = table.resource("", "v1", "pods").unwrap();
//! let spec = pods.schema.field(pods.root, "spec").unwrap();
//! let containers = pods.schema.field(spec.of, "containers").unwrap();
//! assert!(matches!(pods.schema.shape(containers.of), Shape::List { .. }));
//! ```

mod arena;
mod decode;
mod defaults;
pub(crate) mod quantity;
pub(crate) mod time;

pub use arena::Builder;
pub(crate) use decode::{
    Words, decode_base64, decode_in, drop_mistyped, normal_base64, word, zero,
};
pub use decode::{decode, decode_at};
pub use defaults::fill;
pub(crate) use defaults::{Condition, Rule, Value};

use std::borrow::Cow;
use std::ops::Range;

use crate::tree::hash;

/// A name: most are part of the program.
pub type Name = Cow<'static, str>;

/// The address of a type in its [`Schema`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TypeId(u32);

/// An arena of types.
#[derive(Debug, Default)]
pub struct Schema {
    types: Vec<Type>,
    fields: Vec<Field>,
}

/// One type.
#[derive(Debug, Clone)]
pub struct Type {
    /// Its name in OpenAPI, such as `io.k8s.api.core.v1.PodSpec`; empty for what has none.
    pub name: Name,
    /// What its values are.
    pub shape: Shape,
    /// What a custom resource definition says about it beyond its shape.
    pub rules: Option<Box<Rules>>,
    /// What is filled in where an object of this type says nothing.
    pub(crate) defaults: Box<[Rule]>,
    /// Whether anything is filled in here or further in.
    pub(crate) filled: bool,
}

/// What the values of a type are.
#[derive(Debug, Clone, PartialEq)]
pub enum Shape {
    /// A string
    String,
    /// Bytes, written in base64
    Bytes,
    /// An integer of 32 bits
    Int32,
    /// An integer of 64 bits
    Int64,
    /// A floating point number
    Double,
    /// `true` or `false`
    Bool,
    /// An amount such as `100m` or `2Gi`, also written as a number
    Quantity {
        /// It is rounded up to thousandths, as in lists of resources
        thousandths: bool,
    },
    /// A port's number or name, a count or a percentage
    IntOrString,
    /// A time in seconds, RFC 3339
    Time,
    /// A time in microseconds, RFC 3339
    MicroTime,
    /// A length of time, such as `1m30s`
    Duration,
    /// An object that only its owner understands; kept as it is
    Raw,
    /// Any value at all; kept as it is
    Any,
    /// An object of this type, an array of such objects, or a value of another type
    Either {
        /// The type of objects
        object: TypeId,
    },
    /// An object with known fields
    Struct {
        /// Its fields: see [`Schema::fields`]
        fields: Range<u32>,
        /// Owned as a whole by who applies it
        atomic: bool,
        /// Unknown fields are kept, as custom resources may ask for
        open: bool,
    },
    /// An object whose keys are data
    Map {
        /// The type of its values
        value: TypeId,
        /// Owned as a whole by who applies it
        atomic: bool,
    },
    /// An array
    List {
        /// The type of its items
        item: TypeId,
        /// Who can own what of it
        list: ListKind,
    },
}

/// How a list is merged and owned in server-side apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListKind {
    /// As a whole, since nothing is said
    Plain,
    /// As a whole
    Atomic,
    /// Each value on its own
    Set,
    /// Each item on its own, known by these fields
    Map(Box<[Name]>),
}

/// A known field of an object.
#[derive(Debug, Clone)]
pub struct Field {
    /// [`hash`] of the name
    pub hash: u32,
    /// The name in JSON
    pub name: Name,
    /// The type of its value
    pub of: TypeId,
    /// Written even when it holds nothing
    pub always: bool,
    /// Absent is something else than zero or empty
    pub pointer: bool,
    /// OpenAPI calls it required
    pub required: bool,
    /// Its fields have owners of their own, though the type says otherwise
    pub granular: bool,
    /// How a strategic merge patch treats it
    pub patch: Patch,
    /// Its default as published, in JSON
    pub default: Option<Name>,
    /// The type's name in decode errors where it does not follow from the type
    pub go: Option<Name>,
    /// The values it can have; empty if any
    pub values: Box<[Name]>,
    /// Protobuf number; 0 for custom resources
    pub number: u16,
    /// Protobuf number of the message that the field is in, where JSON shows it flat; 0 if there is none.
    /// If that takes two messages, the low byte is the outer one and the high byte the inner one.
    pub within: u16,
}

/// How a strategic merge patch treats a field.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Patch {
    /// The list's items are merged, not replaced
    pub merge: bool,
    /// The patch names the fields that stay
    pub retain_keys: bool,
    /// The object is replaced, not merged
    pub replace: bool,
    /// The field by which items are known; none for lists of scalars
    pub key: Option<Name>,
}

/// What a custom resource definition demands of a value beyond its shape.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Rules {
    /// The type of values under other keys than the known fields
    pub additional: Option<TypeId>,
    /// It is a resource within a resource
    pub embedded: bool,
}

impl Schema {
    /// The type at `id`.
    pub fn get(&self, id: TypeId) -> &Type {
        &self.types[id.0 as usize]
    }

    /// What the values of the type at `id` are.
    pub fn shape(&self, id: TypeId) -> &Shape {
        &self.get(id).shape
    }

    /// All known fields of an object type, sorted by the hash of their names; none for other types.
    pub fn fields(&self, id: TypeId) -> &[Field] {
        match self.shape(id) {
            Shape::Struct { fields, .. } => {
                &self.fields[fields.start as usize..fields.end as usize]
            }
            _ => &[],
        }
    }

    /// The field of an object type with this name.
    pub fn field(&self, id: TypeId, name: &str) -> Option<&Field> {
        self.field_hashed(id, hash(name.as_bytes()), name)
    }

    /// The field of an object type with this name, whose [`hash`] is known.
    pub fn field_hashed(&self, id: TypeId, hash: u32, name: &str) -> Option<&Field> {
        let fields = self.fields(id);
        let start = fields.partition_point(|field| field.hash < hash);
        fields[start..]
            .iter()
            .take_while(|field| field.hash == hash)
            .find(|field| field.name == name)
    }

    /// The type of values under keys that are no known fields, where a custom resource has both.
    pub fn additional(&self, id: TypeId) -> Option<TypeId> {
        self.get(id).rules.as_ref()?.additional
    }

    /// The type that these fields lead to, through lists and maps.
    pub fn path(&self, from: TypeId, names: &[&str]) -> Option<TypeId> {
        names.iter().try_fold(from, |at, name| {
            let at = self.inner(at);
            self.field(at, name).map(|field| field.of)
        })
    }

    /// The type of what a list or map holds, however deep; the type itself if it is neither.
    pub fn inner(&self, id: TypeId) -> TypeId {
        match self.shape(id) {
            Shape::List { item, .. } => self.inner(*item),
            Shape::Map { value, .. } => self.inner(*value),
            _ => id,
        }
    }

    /// All types, in the order of their addresses.
    pub fn types(&self) -> impl Iterator<Item = (TypeId, &Type)> {
        self.types
            .iter()
            .enumerate()
            .map(|(i, of)| (TypeId(i as u32), of))
    }

    /// The type of this name, such as `io.k8s.api.core.v1.Pod`.
    pub fn named(&self, name: &str) -> Option<TypeId> {
        self.types()
            .find(|(_, of)| of.name == name)
            .map(|(id, _)| id)
    }

    /// How decode errors name a type.
    pub fn go_name(&self, id: TypeId) -> String {
        let of = self.get(id);
        match &of.shape {
            Shape::String => "string".into(),
            Shape::Bytes => "[]uint8".into(),
            Shape::Int32 => "int32".into(),
            Shape::Int64 => "int64".into(),
            Shape::Double => "float64".into(),
            Shape::Bool => "bool".into(),
            Shape::List { item, .. } => format!("[]{}", self.go_name(*item)),
            Shape::Map { value, .. } => format!("map[string]{}", self.go_name(*value)),
            _ => {
                let mut parts = of.name.rsplitn(3, '.');
                match (parts.next(), parts.next()) {
                    (Some(name), Some(package)) => format!("{package}.{name}"),
                    _ => of.name.to_string(),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
