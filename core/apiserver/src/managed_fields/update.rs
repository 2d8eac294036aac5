//! Field ownership after a write other than server-side apply.

use super::compare::Changes;
use super::entries::{Entry, Manager, parse, read, write};
use super::set::{Element, Set};
use super::{TypedValue, ignored};
use crate::kinds::Kind;
use crate::schema;
use crate::tree::{Kind as Form, Tree, Value};

/// The fields of `metadata` that have no owner.
const SYSTEM: [&str; 8] = [
    "name",
    "namespace",
    "uid",
    "generation",
    "resourceVersion",
    "creationTimestamp",
    "managedFields",
    "selfLink",
];

/// Updates `metadata.managedFields` of `new` after an ordinary write: `manager` takes every field
/// that it changed. `old` is `None` for a new object; `now` is an RFC 3339 time in whole seconds.
pub fn update(kind: &Kind, old: Option<&Tree>, new: &mut Tree, manager: &Manager, now: &str) {
    let sent = new.path(&["metadata", "managedFields"]);
    let entries = sent
        .map(|sent| new.items(sent).collect::<Vec<_>>())
        .unwrap_or_default();
    if let [only] = entries[..]
        && new.is_empty(only)
    {
        // This is how a client resets all ownership.
        return put(new, None);
    }
    let has = |tree: &Tree| {
        tree.path(&["metadata", "managedFields"])
            .is_some_and(|fields| !tree.is_empty(fields))
    };
    // If the client omitted `managedFields`, the stored entries stay.
    let from = if has(new) { Some(&*new) } else { old };
    if old.is_some() && from.is_none_or(|from| !has(from)) {
        // Nothing is tracked until the first apply.
        return put(new, None);
    }
    let nothing;
    let before = match old {
        Some(old) => old,
        None => {
            nothing = zero(kind);
            &nothing
        }
    };
    let mut changes = Changes::between(
        &kind.schema,
        kind.root,
        TypedValue::root(before),
        TypedValue::root(new),
    );
    for set in changes.each() {
        for path in ignored(kind, &manager.subresource) {
            set.remove_below(path);
        }
        strip(set);
    }
    if changes.is_empty() && old.is_some() {
        let same = from.map(|from| {
            from.path(&["metadata", "managedFields"])
                .map(|fields| from.bytes_at(fields))
        });
        return put(new, same.flatten());
    }
    let sets = from.map(parse).unwrap_or_default();
    let mut entries = from.map(|from| read(from, &sets)).unwrap_or_default();
    for entry in &mut entries {
        for set in changes.each() {
            entry.set.subtract(set);
        }
    }
    let mut taken = changes.added;
    taken.unite(&changes.modified);
    own(&mut entries, manager, taken, now);
    let text = write(entries);
    put(new, text);
}

/// Adds the fields that an update changed to its manager's entry.
pub(super) fn own<'a>(entries: &mut Vec<Entry<'a>>, manager: &Manager, taken: Set<'a>, now: &str) {
    if taken.is_empty() {
        return;
    }
    match entries.iter_mut().find(|entry| entry.manager.same(manager)) {
        Some(entry) => {
            entry.set.unite(&taken);
            entry.time = Some(now.to_owned());
        }
        None => entries.push(Entry {
            manager: manager.clone(),
            time: Some(now.to_owned()),
            set: taken,
        }),
    }
}

/// Returns the zero value of a kind. Built-in kinds have fields that are always present.
pub(super) fn zero(kind: &Kind) -> Tree {
    let mut tree = Tree::object();
    if !kind.custom {
        let root = tree.root();
        schema::zero(&kind.schema, &mut tree, root, kind.root);
    }
    tree
}

/// Removes the fields that have no owner.
pub(super) fn strip(set: &mut Set<'_>) {
    set.member = false;
    set.children.retain_mut(|(element, inner)| {
        let Element::Field(name) = element else {
            return true;
        };
        match &**name {
            "apiVersion" | "kind" => return false,
            "metadata" => {
                inner.member = false;
                inner.children.retain(|(element, inner)| match element {
                    Element::Field(name) => !SYSTEM.contains(&&**name) || !inner.member,
                    Element::Item(_) => true,
                });
            }
            _ => {}
        }
        !inner.is_empty()
    });
}

/// Sets `metadata.managedFields`, or removes it.
pub(super) fn put(object: &mut Tree, text: Option<Vec<u8>>) {
    let root = object.root();
    match text {
        Some(text) => {
            let metadata = object.object_at(root, "metadata");
            // Invariant: the text was written by `entries::write` or by a tree.
            let _ = object.set_json(metadata, "managedFields", &text);
        }
        None => {
            if let Some(metadata) = object
                .get(root, "metadata")
                .filter(|at| object.kind(*at) == Form::Object)
            {
                object.remove(metadata, "managedFields");
            } else {
                object.set(root, "metadata", Value::Object);
            }
        }
    }
}
