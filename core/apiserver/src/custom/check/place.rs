//! A value with its schema, its path, and its counterpart in the object that is being replaced.

use super::Check;
use crate::custom::json::canonical_with;
use luthier_object::{
    limits::{MAX_PATH_BYTES, abridged},
    schema::{ListKind, Name},
    tree::{Kind as Form, NodeId, Tree},
};
use std::collections::BTreeMap;

/// The field of an error about the whole object.
pub(in crate::custom) const NO_FIELD: &str = "<nil>";
/// An old object with more fields than this is indexed, so that a walk stays linear.
const MAX_SEARCHED_FIELDS: usize = 32;

/// The path of a value. It is formatted only for an error.
#[derive(Clone, Copy)]
pub(in crate::custom) enum Path<'a> {
    Root(&'a str),
    Field(&'a Path<'a>, &'a str),
    Key(&'a Path<'a>, &'a str),
    Index(&'a Path<'a>, usize),
}

impl Path<'_> {
    /// Returns the field of an error, such as `spec.labels[app]`.
    pub(in crate::custom) fn field(&self) -> String {
        Some(self.text(true))
            .filter(|text| !text.is_empty())
            .unwrap_or_else(|| NO_FIELD.to_owned())
    }

    /// Returns the path as OpenAPI validation writes it, such as `spec.labels.app`.
    pub(super) fn dotted(&self) -> String {
        self.text(false)
    }

    fn text(&self, brackets: bool) -> String {
        match *self {
            Self::Root(path) => path.to_owned(),
            Self::Index(up, index) => format!("{}[{index}]", up.text(brackets)),
            Self::Key(up, key) if brackets => {
                format!("{}[{}]", up.text(brackets), abridged(key, MAX_PATH_BYTES))
            }
            Self::Field(up, name) | Self::Key(up, name) => {
                let up = up.text(brackets);
                // An empty field stands for its parent, but an empty key is a key like any other.
                let is_parent = matches!(self, Self::Field(_, ""));
                let dot = if up.is_empty() || is_parent { "" } else { "." };
                abridged(
                    &format!("{up}{dot}{}", abridged(name, MAX_PATH_BYTES)),
                    MAX_PATH_BYTES,
                )
                .into_owned()
            }
        }
    }
}

/// A value under validation.
#[derive(Clone, Copy)]
pub(in crate::custom) struct Place<'a> {
    pub(in crate::custom) check: &'a Check,
    pub(in crate::custom) tree: &'a Tree,
    pub(in crate::custom) at: NodeId,
    /// The old value. Among the items of lists, only those of a list of type map have one.
    pub(in crate::custom) old: Option<(&'a Tree, NodeId)>,
}

impl<'a> Place<'a> {
    pub(in crate::custom) fn root(check: &'a Check, tree: &'a Tree, old: Option<&'a Tree>) -> Self {
        Self {
            check,
            tree,
            at: tree.root(),
            old: old.map(|old| (old, old.root())),
        }
    }

    pub(in crate::custom) fn field(self, name: &str) -> Option<Self> {
        Some(Self {
            check: self.check.field(name)?,
            at: self.tree.get(self.at, name)?,
            old: self
                .old
                .and_then(|(old, there)| Some((old, old.get(there, name)?))),
            ..self
        })
    }

    pub(in crate::custom) fn without_old(self) -> Self {
        Self { old: None, ..self }
    }

    /// Visits the fields or items that have a schema for which `wanted` holds.
    pub(super) fn children(
        self,
        path: &Path<'_>,
        wanted: fn(&Check) -> bool,
        visit: &mut dyn FnMut(Self, &Path<'_>),
    ) {
        let tree = self.tree;
        if let Some(check) = self.check.items.as_deref().filter(|check| wanted(check)) {
            let keyed = self.old.zip(self.keys()).map(|((old, there), keys)| {
                let mut index = BTreeMap::new();
                for item in old.items(there) {
                    index.entry(key_of(old, item, keys)).or_insert((old, item));
                }
                (index, keys)
            });
            for (position, at) in tree.items(self.at).enumerate() {
                let old = keyed
                    .as_ref()
                    .and_then(|(index, keys)| index.get(&key_of(tree, at, keys)).copied());
                visit(
                    Self {
                        check,
                        tree,
                        at,
                        old,
                    },
                    &Path::Index(path, position),
                );
            }
        }
        let large = self
            .old
            .filter(|(old, there)| old.fields(*there).nth(MAX_SEARCHED_FIELDS).is_some());
        let index = large.map(|(old, there)| BTreeMap::from_iter(old.fields(there)));
        for (name, at) in tree.fields(self.at) {
            let hash = tree.key_hash(at);
            let (check, path) = match (self.check.field_hashed(hash, name), &self.check.others) {
                (Some(check), _) => (check, Path::Field(path, name)),
                (None, Some(check)) if !self.is_implied(name) => (&**check, Path::Key(path, name)),
                _ => continue,
            };
            if wanted(check) {
                let old = self.old.and_then(|(old, there)| match &index {
                    Some(index) => Some((old, *index.get(name)?)),
                    None => Some((old, old.get_hashed(there, hash, name)?)),
                });
                visit(
                    Self {
                        check,
                        tree,
                        at,
                        old,
                    },
                    &path,
                );
            }
        }
    }

    /// Returns whether this is a resource, and `name` a field that every resource has.
    pub(super) fn is_implied(self, name: &str) -> bool {
        (self.check.embedded || self.at == self.tree.root())
            && crate::custom::structure::IMPLIED.contains(&name)
    }

    /// Returns whether an update excuses the value from validation (ratcheting). The order of a list
    /// of type map does not count. As in Kubernetes, an object with a field that has no schema
    /// counts as changed.
    pub(super) fn is_unchanged(self) -> bool {
        let Some((old, there)) = self.old else {
            return false;
        };
        let form = self.tree.kind(self.at);
        if form != old.kind(there)
            || form != Form::Object && (form != Form::Array || self.keys().is_none())
        {
            return self.tree.equal(self.at, old, there);
        }
        let mut visited = 0;
        let mut is_same = self.tree.len(self.at) == old.len(there);
        self.children(&Path::Root(""), |_| true, &mut |child, _| {
            visited += 1;
            is_same = is_same && child.is_unchanged();
        });
        is_same && visited == old.len(there)
    }

    /// Returns the fields that identify an item, if this is a list of type map.
    pub(super) fn keys(self) -> Option<&'a [Name]> {
        match &self.check.list {
            Some(ListKind::Map(keys)) => Some(keys),
            _ => None,
        }
    }
}

/// Returns the identity of an item in a list of type map, as a JSON object.
pub(super) fn key_of(tree: &Tree, item: NodeId, keys: &[Name]) -> String {
    if tree.is_null(item) {
        "{}".to_owned()
    } else {
        canonical_with(tree, item, &|name| keys.iter().any(|key| key == name))
    }
}
