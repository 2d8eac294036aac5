//! Repeated look-ups in one object, which would be quadratic with [`Tree::get`].

use super::{NodeId, Tree, hash};

/// Up to this many fields, a scan is faster than sorting.
const MAX_SCANNED_FIELDS: usize = 32;

/// The fields that an object had when the index was made. Fields may be appended or given new
/// values meanwhile, but not removed.
#[doc(hidden)]
#[derive(Debug)]
pub enum FieldIndex {
    /// The first field and the number of fields.
    Scanned(Option<NodeId>, usize),
    /// Sorted by hash and name, so that colliding hashes cost nothing.
    Sorted(Vec<NodeId>),
}

impl FieldIndex {
    /// Indexes the fields of `at`, which are none if it is not an object.
    #[doc(hidden)]
    pub fn new(tree: &Tree, at: NodeId) -> Self {
        let first = tree
            .first(at)
            .filter(|_| tree.kind(at) == super::Kind::Object);
        let fields = || std::iter::successors(first, |at| tree.next(*at));
        let count = fields().take(MAX_SCANNED_FIELDS + 1).count();
        if count <= MAX_SCANNED_FIELDS {
            return Self::Scanned(first, count);
        }
        let mut sorted: Vec<NodeId> = fields().collect();
        sorted.sort_unstable_by_key(|at| tree.sort_key(*at));
        Self::Sorted(sorted)
    }

    #[doc(hidden)]
    pub fn get(&self, tree: &Tree, name: &str) -> Option<NodeId> {
        let wanted = (hash(name.as_bytes()), name.as_bytes());
        match self {
            Self::Scanned(first, count) => std::iter::successors(*first, |at| tree.next(*at))
                .take(*count)
                .find(|at| tree.key_hash(*at) == wanted.0 && tree.sort_key(*at) == wanted),
            Self::Sorted(sorted) => {
                let found = sorted.binary_search_by(|at| tree.sort_key(*at).cmp(&wanted));
                found.ok().map(|index| sorted[index])
            }
        }
    }

    /// Returns the field `name` of `at`, appended as `null` if it is not in the index. Each name
    /// may be asked for once.
    #[doc(hidden)]
    pub fn get_or_append(&self, tree: &mut Tree, at: NodeId, name: &str) -> NodeId {
        let found = self.get(tree, name);
        found.unwrap_or_else(|| tree.append_field(at, name))
    }
}

impl Tree {
    fn sort_key(&self, at: NodeId) -> (u32, &[u8]) {
        let node = self.node(at);
        (node.hash, self.span(node.key, node.key_len))
    }

    /// Removes several fields or items in one pass.
    #[doc(hidden)]
    pub fn unlink_all(&mut self, parent: NodeId, mut children: Vec<NodeId>) {
        if !children.is_empty() {
            children.sort_unstable();
            self.retain(parent, |_, child| children.binary_search(&child).is_err());
        }
    }
}
