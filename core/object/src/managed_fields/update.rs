//! Field ownership after a write other than server-side apply.

use super::TypedValue;
use super::compare::Changes;
use super::entries::{self, Entry, Manager};
use super::set::{Element, Set};
use super::versions::{Convert, Transition};
use crate::kinds::Kind;
use crate::schema;
use crate::tree::Tree;

/// Updates `metadata.managedFields` of `new` after an ordinary write: `manager` takes every field
/// that it changed. `old` is `None` for a new object; `now` is an RFC 3339 time in whole seconds.
pub fn update(kind: &Kind, old: Option<&Tree>, new: &mut Tree, manager: &Manager, now: &str) {
    update_across(kind, old, new, manager, now, &|_, _| None);
}

/// Runs [`update`] for a kind whose versions have different fields.
pub fn update_across(
    kind: &Kind,
    old: Option<&Tree>,
    new: &mut Tree,
    manager: &Manager,
    now: &str,
    convert: Convert<'_>,
) {
    let mut entries = starting_entries(old, new, manager);
    if entries.is_empty() && old.is_some() {
        // Nothing is tracked until the first apply.
        return entries::put(new, None);
    }
    let old = match old {
        Some(old) => old,
        None => &zero(kind),
    };
    super::versions::reconcile(kind, &mut entries);
    let changes = Changes::owned(kind, &manager.subresource, old, new);
    // A Scale has only the entries that own the replicas, and without any nothing is tracked. It omits
    // 0 replicas, so that write removes the field instead of owning it.
    let owns_written =
        |entry: &mut Entry<'_>| !entry.set().intersection(&changes.written).is_empty();
    let is_tracked = manager.subresource != "scale"
        || entries.iter_mut().any(owns_written)
            && !is_zero_at(&changes.written, TypedValue::root(new));
    Transition {
        old,
        new,
        manager,
        convert,
    }
    .each(&changes, &mut entries, &mut |entry, changes| {
        changes.release(entry);
    });
    if is_tracked {
        entries::add(&mut entries, Entry::new(manager, now, changes.written));
    }
    let text = entries::write(entries);
    entries::put(new, text);
}

/// Returns whether a set has one branch, which leads to the number 0.
fn is_zero_at(path: &Set<'_>, value: TypedValue<'_>) -> bool {
    match &path.children[..] {
        [(Element::Field(name), rest)] => {
            value.get(name).is_some_and(|inner| is_zero_at(rest, inner))
        }
        _ => value.tree.i64(value.at) == Some(0),
    }
}

/// Returns the client's entries if it has sent valid ones, and otherwise those that are stored.
fn starting_entries<'a>(old: Option<&'a Tree>, new: &'a Tree, manager: &Manager) -> Vec<Entry<'a>> {
    let stored = old.and_then(entries::list);
    let is_edit = |sent: &TypedValue<'_>| {
        manager.subresource.is_empty() && stored.is_none_or(|stored| !stored.equal(*sent))
    };
    match entries::list(new).filter(is_edit) {
        // This is how a client resets all ownership.
        Some(sent) if sent.items().map(TypedValue::is_empty).eq([true]) => Vec::new(),
        sent => sent
            .and_then(entries::sent)
            .unwrap_or_else(|| entries::stored(stored)),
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
