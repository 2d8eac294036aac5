//! JSON merge patch, RFC 7386.

use crate::tree::{At, FieldIndex, Kind, New, Tree};

/// Applies a merge patch: objects are merged, `null` removes, everything else replaces.
pub fn merge(object: &mut Tree, patch: &Tree) {
    let at = object.root();
    merge_at(object, at, patch, patch.root());
}

fn merge_at(object: &mut Tree, at: At, patch: &Tree, from: At) {
    if patch.kind(from) != Kind::Object {
        return object.replace_with(at, patch, from);
    }
    if object.kind(at) != Kind::Object {
        object.replace(at, New::Object);
    }
    let (index, mut removed) = (FieldIndex::new(object, at), Vec::new());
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
