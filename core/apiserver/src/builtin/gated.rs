//! Fields of the schema whose feature is off by default in Kubernetes.
//!
//! Sources: `pkg/features/kube_features.go` and `DropDisabledPodFields` in `pkg/api/pod/util.go`.

use crate::validation::Field;
use luthier_object::tree::{NodeId, Tree};

/// Removes `fields` from the objects at `path`, unless the old object already uses one of them.
pub(super) fn drop_gated(new: &mut Tree, old: Option<&Tree>, path: &str, fields: &[&str]) {
    let uses = |tree: &Tree| {
        let has_any = |at| fields.iter().any(|field| tree.get(at, field).is_some());
        select(tree, path).into_iter().any(has_any)
    };
    if uses(new) && !old.is_some_and(uses) {
        for at in select(new, path) {
            new.retain(at, |tree, field| !fields.contains(&tree.key(field)));
        }
    }
}

/// Raises the generation if the field at `path` has changed, for the kinds that count a change even
/// if it is then dropped.
pub(super) fn raise_generation(new: &mut Tree, old: Option<&Tree>, path: &str) {
    if let Some(old) = old.map(Field::root)
        && !Field::root(new).peek(path).same(&old.peek(path))
    {
        let metadata = new.object_at(new.root(), "metadata");
        new.set(
            metadata,
            "generation",
            old.peek("metadata.generation").int().saturating_add(1),
        );
    }
}

/// Returns the nodes at a dotted path, in which `*` stands for each item or entry.
pub(super) fn select(tree: &Tree, path: &str) -> Vec<NodeId> {
    let mut found = vec![tree.root()];
    for step in path.split('.') {
        for at in std::mem::take(&mut found) {
            match step {
                "*" => found.extend(std::iter::successors(tree.first(at), |at| tree.next(*at))),
                name => found.extend(tree.get(at, name)),
            }
        }
    }
    found
}
