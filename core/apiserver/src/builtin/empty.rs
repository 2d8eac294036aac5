//! Lists that are written even when they are empty. Kubernetes returns them as `null`, because its
//! storage format does not keep the difference.

use super::gated::select;
use luthier_object::tree::{Kind, NodeId, Tree};

/// Replaces the empty lists at a dotted path by `null`. An object that an earlier release stored
/// with one keeps it, because the field may be immutable or start a rollout.
pub(super) fn null_if_empty(new: &mut Tree, old: Option<&Tree>, path: &str) {
    let found = empty_lists(new, path);
    if !found.is_empty() && old.is_none_or(|old| empty_lists(old, path).is_empty()) {
        for list in found {
            new.replace(list, ());
        }
    }
}

fn empty_lists(tree: &Tree, path: &str) -> Vec<NodeId> {
    let mut lists = select(tree, path);
    lists.retain(|at| tree.kind(*at) == Kind::Array && tree.is_empty(*at));
    lists
}
