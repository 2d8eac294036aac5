//! Field ownership: `metadata.managedFields` and server-side apply.
//!
//! Every writer is a manager and owns a [`Set`] of paths. `update` records an ordinary write,
//! which takes ownership of every field that it changes. [`apply`](fn@apply) merges a configuration
//! into the object, removes the fields that the same manager applied before and now omits, and
//! rejects changes to other managers' fields unless it is forced.
//!
//! Sets are parsed from `fieldsV1` on demand and written back as text; otherwise they stay part of
//! the object's bytes. An update that changes nothing parses none of them.

mod apply;
mod compare;
mod entries;
mod merge;
mod nulls;
mod set;
mod update;

pub use apply::{apply, apply_request};
pub(crate) use apply::{apply_config, read_config};
pub use entries::Manager;
pub use set::Set;
pub use update::update;

use crate::kinds::Kind;
use crate::schema::{Field, ListKind, Schema, Shape, TypeId};
use crate::tree::{Kind as Form, NodeId, Tree};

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
        match self.form() {
            Form::Null => true,
            _ => self.tree.is_empty(self.at),
        }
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
    name: &str,
) -> Option<(TypeId, bool)> {
    match schema.field(of, name) {
        Some(field) => Some((field.of, field.granular)),
        None => others.map(|of| (of, false)),
    }
}

/// Returns the path element that identifies a list item: its key fields, or its value.
fn element<'a>(
    schema: &Schema,
    item: TypeId,
    list: &ListKind,
    value: TypedValue<'a>,
) -> Option<Element<'a>> {
    let ListKind::Map(keys) = list else {
        let mut text = b"v:".to_vec();
        value.tree.write_at(value.at, &mut text);
        return String::from_utf8(text).ok().map(Element::item);
    };
    let mut text = b"k:{".to_vec();
    let mut sorted: Vec<&str> = keys.iter().map(|key| &**key).collect();
    sorted.sort_unstable();
    for key in sorted {
        let found = value.get(key).filter(|found| found.form() != Form::Null);
        let default = || {
            schema
                .field(item, key)
                .and_then(|field: &Field| field.default.as_deref())
        };
        if found.is_none() && default().is_none() {
            continue;
        }
        if text.len() > 3 {
            text.push(b',');
        }
        crate::tree::quote(key, &mut text);
        text.push(b':');
        match found {
            Some(found) => found.tree.write_at(found.at, &mut text),
            None => text.extend_from_slice(default().unwrap_or("null").as_bytes()),
        }
    }
    let found = text.len() > 3;
    text.push(b'}');
    found
        .then(|| String::from_utf8(text).ok().map(Element::item))
        .flatten()
}

/// Returns the fields that a write through this subresource cannot change, and so does not own.
fn ignored(kind: &Kind, subresource: &str) -> Vec<&'static [&'static str]> {
    let mut fields: Vec<&'static [&'static str]> = match subresource {
        "" if kind.subresource("status").is_some() => vec![&["status"]],
        "" => vec![],
        "finalize" => vec![&["status"]],
        "status" | "approval" => vec![&["spec"]],
        _ => vec![],
    };
    match (&*kind.group, &*kind.plural, subresource) {
        ("", "pods", "status") => fields.extend([
            &["metadata", "deletionTimestamp"][..],
            &["metadata", "ownerReferences"],
        ]),
        ("apps", "deployments", "status") => fields.push(&["metadata", "labels"]),
        ("certificates.k8s.io", _, "") => fields.push(&["spec"]),
        ("certificates.k8s.io", _, "status") => fields.push(&["status", "conditions"]),
        ("certificates.k8s.io", _, "approval") => fields.push(&["status", "certificate"]),
        ("flowcontrol.apiserver.k8s.io" | "admissionregistration.k8s.io", _, "status") => {
            fields.push(&["metadata"]);
        }
        ("apiextensions.k8s.io", _, "status") => fields.push(&["metadata"]),
        _ if kind.custom && subresource == "status" => fields.push(&["metadata"]),
        _ => {}
    }
    fields
}

#[cfg(test)]
mod tests;
