//! JSON merge patch, RFC 7386.

use crate::tree::{FieldIndex, Kind, NodeId, Tree, Value};

/// Applies a merge patch: objects are merged, `null` removes a field, and other values replace.
///
/// ```
/// use luthier_object::{patch, tree::Tree};
///
/// let mut object = Tree::parse(r#"{"a":1,"b":2}"#.into()).unwrap();
/// patch::merge(&mut object, &Tree::parse(r#"{"a":null,"b":3}"#.into()).unwrap());
/// assert_eq!(object.to_string(), r#"{"b":3}"#);
/// ```
pub fn merge(object: &mut Tree, patch: &Tree) {
    let at = object.root();
    merge_at(object, at, patch, patch.root());
}

fn merge_at(object: &mut Tree, at: NodeId, patch: &Tree, from: NodeId) {
    if patch.kind(from) != Kind::Object {
        // Beyond the RFC, Kubernetes drops the null fields in a list, unless it replaces an object.
        let keeps_nulls = object.kind(at) == Kind::Object;
        object.replace_with(at, patch, from);
        if !keeps_nulls {
            drop_null_fields(object, at);
        }
        return;
    }
    if object.kind(at) != Kind::Object {
        object.replace(at, Value::Object);
    }
    let index = FieldIndex::new(object, at);
    let mut removed = Vec::new();
    for (name, value) in patch.fields(from) {
        if patch.is_null(value) {
            removed.extend(index.get(object, name));
            continue;
        }
        let child = index.get_or_append(object, at, name);
        merge_at(object, child, patch, value);
    }
    object.unlink_all(at, removed);
}

pub(super) fn drop_null_fields(object: &mut Tree, at: NodeId) {
    remove_all(object, at, |tree, parent, child| {
        tree.kind(parent) == Kind::Object && tree.is_null(child)
    });
}

/// Removes the values below `at`, at any depth, for which `is_removed(tree, parent, value)` holds.
pub(super) fn remove_all(
    object: &mut Tree,
    at: NodeId,
    is_removed: fn(&Tree, NodeId, NodeId) -> bool,
) {
    object.retain(at, |tree, child| !is_removed(tree, at, child));
    let mut next = object.first(at);
    while let Some(child) = next {
        remove_all(object, child, is_removed);
        next = object.next(child);
    }
}
