//! Finds a field or item in one walk, and then inserts or removes there without another.
//!
//! The walks are plain loops because a JSON patch may spend all its steps in them.

use super::{Form, NONE, Node, NodeId, Tree, hash};

/// Comparing two keys costs about this many steps, and one more for each byte.
const COMPARE_STEPS: usize = 16;

/// A position among the children of an object or array. An edit of the parent invalidates it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cursor {
    parent: NodeId,
    before: u32,
    here: u32,
    /// The work of the walk. In an array, this is the number of items before the position.
    pub(crate) steps: usize,
}

impl Cursor {
    /// Returns the child at the position, or `None` after the last one.
    pub(crate) fn node(self) -> Option<NodeId> {
        (self.here != NONE).then_some(NodeId(self.here))
    }
}

impl Tree {
    /// Returns the position of an item, or the end if the array is shorter.
    pub(crate) fn seek_item(&self, parent: NodeId, index: usize) -> Cursor {
        let nodes = self.nodes.as_slice();
        let (mut before, mut steps) = (NONE, 0);
        let mut here = self.first(parent).map_or(NONE, |first| first.0);
        while here != NONE && steps < index {
            before = here;
            here = nodes[here as usize].next;
            steps += 1;
        }
        Cursor {
            parent,
            before,
            here,
            steps,
        }
    }

    /// Returns the position of a field, or the end if it is missing.
    pub(crate) fn seek_field(&self, parent: NodeId, name: &str) -> Cursor {
        let nodes = self.nodes.as_slice();
        let wanted = hash(name.as_bytes());
        let (mut before, mut steps) = (NONE, 0);
        let mut here = self.first(parent).map_or(NONE, |first| first.0);
        while here != NONE {
            let node = &nodes[here as usize];
            if node.hash == wanted {
                steps += COMPARE_STEPS + name.len();
                if self.span(node.key, node.key_len) == name.as_bytes() {
                    break;
                }
            }
            before = here;
            here = node.next;
            steps += 1;
        }
        Cursor {
            parent,
            before,
            here,
            steps,
        }
    }

    /// Inserts the item `null` at a position in an array, and returns its node.
    pub(crate) fn insert_item(&mut self, at: Cursor) -> NodeId {
        let item = self.add(Node {
            next: at.here,
            parent: at.parent.0,
            ..Node::new(Form::Null, 0, 0)
        });
        self.link_after(at.parent, at.before, item.0);
        if at.here == NONE {
            self.nodes[at.parent.0 as usize].last = item.0;
        }
        item
    }

    /// Removes the child at a position, and returns the unlinked node.
    pub(crate) fn unlink_at(&mut self, at: Cursor) -> Option<NodeId> {
        let child = at.node()?;
        self.unlink_after(at.parent, at.before, child);
        Some(child)
    }
}
