//! Object schemas, in one compact form for built-in and custom kinds.
//!
//! A [`Schema`] is an arena of types. Fields are sorted by the [`hash`] of their name, so that a
//! walk over a [`Tree`] finds each by comparing integers. Strict
//! decoding, defaulting, pruning, strategic merge, server-side apply and OpenAPI all use it.
//!
//! ```
//! use luthier_object::kinds::Table;
//! use luthier_object::schema::Shape;
//!
//! let table = Table::builtin();
//! let pods = table.resource("", "v1", "pods").unwrap();
//! let spec = pods.schema.field(pods.root, "spec").unwrap();
//! let containers = pods.schema.field(spec.of, "containers").unwrap();
//! assert!(matches!(pods.schema.shape(containers.of), Shape::List { .. }));
//! ```

mod arena;
mod binary;
mod decode;
mod defaults;
#[doc(hidden)]
pub mod time;
mod unchanged;

pub use arena::Builder;
#[doc(hidden)]
pub use binary::{decode_base64, normal_base64};
pub(crate) use decode::{DecodeError, MessageStyle, decode_in, problems, unknown_fields};
pub use decode::{decode, decode_at};
#[doc(hidden)]
pub use decode::{drop_mistyped, word, zero};
#[doc(hidden)]
pub use defaults::{Condition, DefaultValue, Rule};
pub use defaults::{fill, fill_changed};
#[doc(hidden)]
pub use luthier_apimachinery::quantity;

use std::borrow::Cow;
use std::ops::Range;

use crate::tree::{NodeId, Tree, hash, scan};

/// A name in a schema. Those of built-in kinds are static strings.
pub type Name = Cow<'static, str>;

/// The index of a type in its [`Schema`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TypeId(pub(crate) u32);

/// An arena of types.
#[derive(Debug, Default)]
pub struct Schema {
    types: Vec<Type>,
    fields: Vec<Field>,
    /// Indexes of fields by [`slot`](Self::slot). A field whose slot is taken has none.
    slots: Box<[u32]>,
    /// Whether this is the one schema of the built-in kinds, by whose types a tree records passes.
    pub(crate) is_builtin: bool,
}

/// A type in a [`Schema`].
#[derive(Debug, Clone)]
pub struct Type {
    /// The OpenAPI name, such as `io.k8s.api.core.v1.PodSpec`; empty for an unnamed type.
    pub name: Name,
    /// The structure of its values.
    pub shape: Shape,
    /// The attributes from a CustomResourceDefinition that the shape does not cover.
    pub rules: Option<Box<Rules>>,
    /// The defaults for absent fields of this type.
    #[doc(hidden)]
    pub defaults: Box<[Rule]>,
    /// Whether this type or one that it contains has defaults.
    #[doc(hidden)]
    pub filled: bool,
    /// The number of its fields that are always serialized.
    always_count: u32,
}

/// The structure of a type's values.
#[derive(Debug, Clone, PartialEq)]
pub enum Shape {
    /// A string.
    String,
    /// Bytes, written in base64.
    Bytes,
    /// An integer of 32 bits.
    Int32,
    /// An integer of 64 bits.
    Int64,
    /// A floating point number.
    Double,
    /// `true` or `false`.
    Bool,
    /// A quantity such as `100m` or `2Gi`, which may also be written as a number.
    Quantity {
        /// Whether it is rounded up to thousandths, as in resource lists.
        thousandths: bool,
    },
    /// A port's number or name, a count or a percentage.
    IntOrString,
    /// A time in seconds, RFC 3339.
    Time,
    /// A time in microseconds, RFC 3339.
    MicroTime,
    /// A duration, such as `1m30s`.
    Duration,
    /// An opaque object, which is kept unchanged.
    Raw,
    /// Any JSON value, which is kept unchanged.
    Any,
    /// An object of this type, an array of such objects, or a value of another type.
    Either {
        /// The type of objects.
        object: TypeId,
    },
    /// An object with known fields.
    Struct {
        /// Its fields: see [`Schema::fields`].
        fields: Range<u32>,
        /// Whether server-side apply owns it as a whole.
        atomic: bool,
        /// Whether unknown fields are preserved, as a custom resource may request.
        open: bool,
    },
    /// A map with arbitrary keys.
    Map {
        /// The type of its values.
        value: TypeId,
        /// Whether server-side apply owns it as a whole.
        atomic: bool,
    },
    /// An array.
    List {
        /// The type of its items.
        item: TypeId,
        /// The list type for server-side apply.
        list: ListKind,
    },
}

/// The merge and ownership semantics of a list in server-side apply (`x-kubernetes-list-type`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListKind {
    /// No list type is declared, so the list is treated as atomic.
    Plain,
    /// The list is owned and replaced as a whole.
    Atomic,
    /// Each value is owned separately.
    Set,
    /// Each item is owned separately, and identified by these fields.
    Map(Box<[Name]>),
}

/// A known field of an object.
#[derive(Debug, Clone)]
pub struct Field {
    /// The [`hash`] of the name.
    pub hash: u32,
    /// The name in JSON.
    pub name: Name,
    /// The type of its value.
    pub of: TypeId,
    /// Whether it is serialized even when empty (no `omitempty`).
    pub always: bool,
    /// Whether an absent value differs from a zero or empty one (a pointer in Go).
    pub pointer: bool,
    /// Whether OpenAPI lists it as required.
    pub required: bool,
    /// Whether its fields are owned separately even though its type is atomic.
    pub granular: bool,
    /// Its strategy in a strategic merge patch.
    pub patch: Patch,
    /// Its default as published, in JSON.
    pub default: Option<Name>,
    /// The Go name for decode errors, if it does not follow from the type.
    pub go: Option<Name>,
    /// The allowed values; empty if any value is allowed.
    pub values: Box<[Name]>,
    /// Protobuf number; 0 for custom resources.
    pub number: u16,
    /// The protobuf number of the enclosing message, for a field that is inlined in JSON; otherwise
    /// 0. If there are two such messages, the low byte is the outer one and the high byte the inner
    /// one.
    pub within: u16,
}

/// The strategy of a field in a strategic merge patch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Patch {
    /// Whether the list's items are merged instead of replaced.
    pub merge: bool,
    /// Whether the patch lists the fields to keep (`retainKeys`).
    pub retain_keys: bool,
    /// Whether the object is replaced instead of merged.
    pub replace: bool,
    /// The merge key of the items; `None` for lists of scalars.
    pub key: Option<Name>,
}

/// The attributes that a CustomResourceDefinition gives a type beyond its shape.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Rules {
    /// The type of the values under unknown keys (`additionalProperties`).
    pub additional: Option<TypeId>,
    /// Whether the value is an embedded resource (`x-kubernetes-embedded-resource`).
    pub embedded: bool,
}

impl Schema {
    /// Returns the type at `id`.
    pub fn get(&self, id: TypeId) -> &Type {
        &self.types[id.0 as usize]
    }

    /// Returns the shape of the type `id`.
    pub fn shape(&self, id: TypeId) -> &Shape {
        &self.get(id).shape
    }

    /// Returns all known fields of an object type, sorted by the hash of their names; none for
    /// other types.
    pub fn fields(&self, id: TypeId) -> &[Field] {
        match self.shape(id) {
            Shape::Struct { fields, .. } => {
                &self.fields[fields.start as usize..fields.end as usize]
            }
            _ => &[],
        }
    }

    /// Returns the field of an object type with this name.
    pub fn field(&self, id: TypeId, name: &str) -> Option<&Field> {
        self.field_hashed(id, hash(name.as_bytes()), name)
    }

    /// Returns the field of an object type with this name, whose [`hash`] is known.
    pub fn field_hashed(&self, id: TypeId, hash: u32, name: &str) -> Option<&Field> {
        self.lookup(id, hash, name.as_bytes())
    }

    /// Returns the field of an object type that has the key of a node.
    #[inline(always)]
    pub(crate) fn field_at(&self, id: TypeId, tree: &Tree, at: NodeId) -> Option<&Field> {
        self.lookup(id, tree.key_hash(at), tree.key_bytes(at))
    }

    #[inline(always)]
    fn lookup(&self, id: TypeId, hash: u32, name: &[u8]) -> Option<&Field> {
        let Shape::Struct { fields, .. } = self.shape(id) else {
            return None;
        };
        let index = self
            .slots
            .get(self.slot(id, hash))
            .filter(|index| fields.contains(index));
        match index.map(|index| &self.fields[*index as usize]) {
            Some(field) if scan::is_same(field.name.as_bytes(), name) => Some(field),
            _ => self.search(id, hash, name),
        }
    }

    #[inline]
    fn slot(&self, id: TypeId, hash: u32) -> usize {
        hash.wrapping_add(id.0) as usize & self.slots.len().wrapping_sub(1)
    }

    #[inline(never)]
    fn search(&self, id: TypeId, hash: u32, name: &[u8]) -> Option<&Field> {
        let fields = self.fields(id);
        let order = |field: &Field| {
            field
                .hash
                .cmp(&hash)
                .then_with(|| field.name.as_bytes().cmp(name))
        };
        fields
            .binary_search_by(order)
            .ok()
            .map(|index| &fields[index])
    }

    /// Returns the type of the values under unknown keys, for a custom type that also has known
    /// fields.
    pub fn additional(&self, id: TypeId) -> Option<TypeId> {
        self.get(id).rules.as_ref()?.additional
    }

    /// Returns the type at a path of field names, descending through lists and maps.
    pub fn path(&self, from: TypeId, names: &[&str]) -> Option<TypeId> {
        names.iter().try_fold(from, |at, name| {
            let at = self.inner(at);
            self.field(at, name).map(|field| field.of)
        })
    }

    /// Returns the innermost item type of nested lists and maps, or `id` itself for other types.
    pub fn inner(&self, id: TypeId) -> TypeId {
        match self.shape(id) {
            Shape::List { item, .. } => self.inner(*item),
            Shape::Map { value, .. } => self.inner(*value),
            _ => id,
        }
    }

    /// Iterates over all types in index order.
    pub fn types(&self) -> impl Iterator<Item = (TypeId, &Type)> {
        self.types
            .iter()
            .enumerate()
            .map(|(i, of)| (TypeId(i as u32), of))
    }

    /// Returns the type of this name, such as `io.k8s.api.core.v1.Pod`.
    pub fn named(&self, name: &str) -> Option<TypeId> {
        self.types()
            .find(|(_, of)| of.name == name)
            .map(|(id, _)| id)
    }

    /// Returns the Go name of a type, as decode errors print it.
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
