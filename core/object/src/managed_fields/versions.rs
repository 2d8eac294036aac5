//! Entries that were written in another version of the kind, or under an earlier schema.

use std::sync::Arc;

use super::compare::Changes;
use super::entries::{Entry, Manager};
use super::set::{Element, Set};
use super::{Relation, relation};
use crate::kinds::{BUILTIN, Kind};
use crate::schema::{Schema, TypeId};
use crate::tree::{Kind as Form, Tree};

/// A function that converts an object to an `apiVersion`. With `None`, the paths of that version are
/// taken to be the same.
pub type Convert<'a> = &'a dyn Fn(&Tree, &str) -> Option<(Arc<Kind>, Tree)>;

/// A write, in the version of its manager.
pub(super) struct Transition<'a> {
    pub(super) old: &'a Tree,
    pub(super) new: &'a Tree,
    pub(super) manager: &'a Manager,
    pub(super) convert: Convert<'a>,
}

impl Transition<'_> {
    /// Visits each entry with the changes in the entry's own version.
    pub(super) fn each(
        &self,
        changes: &Changes<'_>,
        entries: &mut [Entry<'_>],
        visit: &mut dyn FnMut(&mut Entry<'_>, &Changes<'_>),
    ) {
        entries.sort_by(|a, b| a.api_version.cmp(&b.api_version));
        for group in entries.chunk_by_mut(|a, b| a.api_version == b.api_version) {
            let converted = self.converted(&group[0].api_version);
            let own = converted
                .as_ref()
                .map(|(kind, old, new)| Changes::owned(kind, &self.manager.subresource, old, new));
            for entry in group {
                visit(entry, own.as_ref().unwrap_or(changes));
            }
        }
    }

    fn converted(&self, version: &str) -> Option<(Arc<Kind>, Tree, Tree)> {
        if version == self.manager.api_version {
            return None;
        }
        let (kind, old) = (self.convert)(self.old, version)?;
        Some((kind, old, (self.convert)(self.new, version)?.1))
    }
}

/// Drops the entries of versions that a built-in kind does not have. In a custom resource, the owner
/// of a part of a value that has become atomic now owns the whole.
pub(super) fn reconcile(kind: &Kind, entries: &mut Vec<Entry<'_>>) {
    let has_changed = kind
        .definition
        .as_ref()
        .is_some_and(|definition| definition.changed);
    entries.retain_mut(|entry| {
        let (group, version) = entry
            .api_version
            .split_once('/')
            .unwrap_or(("", &entry.api_version));
        if (group, version) != (&kind.group, &kind.version) {
            return kind.custom || BUILTIN.kind(group, version, &kind.kind).is_some();
        }
        if has_changed {
            collapse_atomic(&kind.schema, kind.root, entry.set());
        }
        true
    });
}

fn collapse_atomic(schema: &Schema, of: TypeId, set: &mut Set<'_>) {
    let relation = relation(schema, of, false, Form::Object);
    if matches!(relation, Relation::Leaf) && !set.is_empty() {
        *set = Set::leaf();
    }
    for (element, inner) in &mut set.children {
        let of = match (relation, &*element) {
            (Relation::Fields(others), Element::Field(name)) => {
                schema.field(of, name).map(|field| field.of).or(others)
            }
            (Relation::Items(item, _), _) => Some(item),
            _ => None,
        };
        if let Some(of) = of {
            collapse_atomic(schema, of, inner);
        }
    }
}
