//! Field ownership: `metadata.managedFields` and server-side apply.
//!
//! Every writer is a manager and owns a [`Set`] of paths. `update` records an ordinary write,
//! which takes ownership of every field that it changes. [`apply`](fn@apply) merges a configuration
//! into the object, removes the fields that the same manager applied before and now omits, and
//! rejects changes to other managers' fields unless it is forced.
//!
//! Sets are parsed from `fieldsV1` on demand and written back as text; otherwise they stay part of
//! the object's bytes. An entry is parsed only if its text names a field that has changed.
//!
//! Sources: `k8s.io/apimachinery/pkg/util/managedfields/internal/fieldmanager.go` and
//! `vendor/sigs.k8s.io/structured-merge-diff/v6/merge/update.go`.

mod apply;
mod compare;
mod conflicts;
mod entries;
mod last_applied;
mod merge;
mod nulls;
mod owned;
mod scope;
mod set;
mod update;
mod versions;

pub use apply::{apply, apply_request};
#[doc(hidden)]
pub use apply::{apply_across, apply_config, read_config};
pub use entries::{Manager, Writer};
pub use set::Set;
pub use update::update;
#[doc(hidden)]
pub use {update::update_across, versions::Convert};

use crate::schema::{ListKind, Schema, Shape, TypeId};
use crate::tree::{Kind as Form, NodeId, Tree, escape_into};

use set::Element;

/// A node with the tree that it is in.
#[derive(Clone, Copy)]
pub(crate) struct TypedValue<'a> {
    tree: &'a Tree,
    at: NodeId,
}

impl<'a> TypedValue<'a> {
    fn root(tree: &'a Tree) -> Self {
        Self {
            tree,
            at: tree.root(),
        }
    }

    fn form(self) -> Form {
        self.tree.kind(self.at)
    }

    fn get(self, name: &str) -> Option<Self> {
        self.tree.get(self.at, name).map(|at| Self { at, ..self })
    }

    fn fields(self) -> impl Iterator<Item = (&'a str, Self)> {
        self.tree
            .fields(self.at)
            .map(move |(name, at)| (name, Self { at, ..self }))
    }

    fn items(self) -> impl Iterator<Item = Self> {
        self.tree.items(self.at).map(move |at| Self { at, ..self })
    }

    fn equal(self, other: Self) -> bool {
        self.tree.equal(self.at, other.tree, other.at)
    }

    fn is_empty(self) -> bool {
        self.tree.is_empty(self.at)
    }
}

/// The granularity at which a value is owned.
#[derive(Clone, Copy)]
enum Relation<'a> {
    /// The value is owned as a whole.
    Leaf,
    /// Each field is owned separately. Holds the type of fields that the schema does not name.
    Fields(Option<TypeId>),
    /// Each item is owned separately.
    Items(TypeId, &'a ListKind),
}

/// Returns the ownership granularity of a type. For an untyped value it follows from the JSON form.
fn relation(schema: &Schema, of: TypeId, granular: bool, form: Form) -> Relation<'_> {
    match schema.shape(of) {
        Shape::Struct { atomic, .. } if !atomic || granular => {
            Relation::Fields(schema.additional(of))
        }
        Shape::Map {
            value,
            atomic: false,
        } => Relation::Fields(Some(*value)),
        Shape::List {
            item,
            list: list @ (ListKind::Set | ListKind::Map(_)),
        } => Relation::Items(*item, list),
        Shape::Any if form == Form::Object => Relation::Fields(Some(of)),
        _ => Relation::Leaf,
    }
}

/// Returns the type of a field, and whether the field overrides that type with granular ownership.
fn field_type(
    schema: &Schema,
    of: TypeId,
    others: Option<TypeId>,
    field: TypedValue<'_>,
) -> Option<(TypeId, bool)> {
    match schema.field_at(of, field.tree, field.at) {
        Some(field) => Some((field.of, field.granular)),
        // A struct that declares no fields takes any, until they are pruned.
        None if others.is_none() && schema.fields(of).is_empty() => Some((of, false)),
        None => others.map(|of| (of, false)),
    }
}

/// Returns the path element that identifies a list item: its key fields, or its value.
fn element(
    schema: &Schema,
    item: TypeId,
    list: &ListKind,
    value: TypedValue<'_>,
) -> Option<Element<'static>> {
    let mut text = String::with_capacity(48);
    let ListKind::Map(keys) = list else {
        text.push_str("v:");
        value.tree.push_json(value.at, &mut text);
        return Some(Element::item(text));
    };
    let mut sorted = std::borrow::Cow::Borrowed(&keys[..]);
    if !keys.is_sorted() {
        sorted.to_mut().sort_unstable();
    }
    for key in &*sorted {
        let found = value.get(key);
        let default = || schema.field(item, key)?.default.as_deref();
        if found.is_none() && default().is_none() {
            continue;
        }
        text.push_str(if text.is_empty() { "k:{\"" } else { ",\"" });
        escape_into(key, &mut text);
        text.push_str("\":");
        match found {
            Some(found) => found.tree.push_json(found.at, &mut text),
            None => text.extend(default()),
        }
    }
    (!text.is_empty()).then(|| Element::item(text + "}"))
}

#[cfg(test)]
mod tests;
