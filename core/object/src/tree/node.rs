//! The nodes of a tree, and the facts about a subtree that an edit invalidates.

use super::{NodeId, Tree};

pub(super) const NONE: u32 = u32::MAX;

#[derive(Copy, Clone, Debug)]
pub(super) struct Node {
    /// The address of the unescaped key.
    pub(super) key: u32,
    pub(super) key_len: u32,
    /// The [`hash`](super::hash) of the key.
    pub(super) hash: u32,
    /// The address of the value's text. `null`, `true` and `false` have none.
    pub(super) start: u32,
    /// The length of that text; 0 for a container that was edited or not compact.
    pub(super) len: u32,
    pub(super) first: u32,
    pub(super) last: u32,
    pub(super) next: u32,
    pub(super) parent: u32,
    pub(super) form: Form,
    /// The [`Pass`]es that would not change the value, as one of the type `passed_as`.
    pub(super) passes: u8,
    pub(super) passed_as: u16,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Null,
    False,
    True,
    Number,
    /// The text between the quotes, free of escapes.
    Plain,
    /// The text between the quotes, with escapes.
    Escaped,
    Array,
    Object,
    Raw,
}

/// The name of a field, in the text of its tree.
#[derive(Copy, Clone, Default)]
pub(super) struct Key {
    pub(super) start: u32,
    pub(super) len: u32,
    pub(super) hash: u32,
}

/// An idempotent walk over a value, which need not be repeated until the value is edited.
#[derive(Copy, Clone, Debug)]
pub(crate) enum Pass {
    Decode = 1,
    Default = 2,
}

impl Node {
    #[inline]
    pub(super) fn new(form: Form, start: u32, len: u32) -> Self {
        Self {
            key: 0,
            key_len: 0,
            hash: 0,
            start,
            len,
            first: NONE,
            last: NONE,
            next: NONE,
            parent: NONE,
            form,
            passes: 0,
            passed_as: 0,
        }
    }

    #[inline]
    pub(super) fn with_key(self, key: Key) -> Self {
        Self {
            key: key.start,
            key_len: key.len,
            hash: key.hash,
            ..self
        }
    }

    /// Takes the value of another node, and keeps its own key and position.
    #[inline]
    pub(super) fn set_value(&mut self, value: Self) {
        *self = Self {
            key: self.key,
            key_len: self.key_len,
            hash: self.hash,
            next: self.next,
            parent: self.parent,
            ..value
        };
    }

    #[inline]
    pub(super) fn is_container(&self) -> bool {
        matches!(self.form, Form::Array | Form::Object)
    }

    /// Returns whether the form and the text determine the value.
    #[inline]
    pub(super) fn has_text(&self) -> bool {
        self.len > 0 || !self.is_container()
    }
}

/// An iterator over the fields or items of a node.
pub(super) struct Children<'a> {
    nodes: &'a [Node],
    next: u32,
}

impl<'a> Children<'a> {
    /// Returns the children of `at`, which are none unless it has this form.
    pub(super) fn of(tree: &'a Tree, at: NodeId, form: Form) -> Self {
        let node = tree.node(at);
        Self {
            nodes: &tree.nodes,
            next: if node.form == form { node.first } else { NONE },
        }
    }
}

impl Iterator for Children<'_> {
    type Item = NodeId;

    fn next(&mut self) -> Option<NodeId> {
        let at = self.next;
        self.next = self.nodes.get(at as usize)?.next;
        Some(NodeId(at))
    }
}

impl Tree {
    /// Returns whether a pass has visited the value as one of the type `of`, after its last edit.
    #[inline]
    pub(crate) fn has_passed(&self, at: NodeId, pass: Pass, of: u16) -> bool {
        let node = self.node(at);
        node.passes & pass as u8 != 0 && node.passed_as == of
    }

    #[inline]
    pub(crate) fn set_passed(&mut self, at: NodeId, pass: Pass, of: u16) {
        let node = &mut self.nodes[at.0 as usize];
        let earlier = if node.passed_as == of { node.passes } else { 0 };
        (node.passes, node.passed_as) = (earlier | pass as u8, of);
        self.invalidated = NONE;
    }

    /// Records an edit in a container, which may be [`NONE`]. Every edit must call this.
    #[inline]
    pub(super) fn touch(&mut self, container: u32) {
        self.edits += 1;
        let mut at = container;
        // A node whose parent has become a scalar is unlinked.
        while at != self.invalidated
            && let Some(node) = self.nodes.get_mut(at as usize)
            && node.is_container()
        {
            (node.len, node.passes) = (0, 0);
            at = node.parent;
        }
        self.invalidated = container;
    }
}
