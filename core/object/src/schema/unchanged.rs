//! Lets decoding and defaulting skip the parts of a built-in object that they have visited, or that
//! a stored object has too.

use super::{Schema, Shape, TypeId};
use crate::tree::{NodeId, Pass, Tree};

impl Schema {
    #[inline]
    pub(super) fn has_passed(&self, pass: Pass, of: TypeId, tree: &Tree, at: NodeId) -> bool {
        self.is_builtin && tree.has_passed(at, pass, of.0 as u16)
    }

    #[inline]
    pub(super) fn set_passed(&self, pass: Pass, of: TypeId, tree: &mut Tree, at: NodeId) {
        if self.is_builtin
            && let Ok(of) = u16::try_from(of.0)
        {
            tree.set_passed(at, pass, of);
        }
    }

    /// Exempts from a pass the values of `tree` that `old` has in the same place.
    pub(crate) fn skip_unchanged(
        &self,
        pass: Pass,
        root: TypeId,
        old: Option<&Tree>,
        tree: &mut Tree,
    ) {
        if let Some(old) = old.filter(|_| self.is_builtin) {
            let at = tree.root();
            self.skip_at(pass, root, (old, old.root()), tree, at);
        }
    }

    fn skip_at(
        &self,
        pass: Pass,
        of: TypeId,
        (old, was): (&Tree, NodeId),
        tree: &mut Tree,
        at: NodeId,
    ) {
        if self.has_passed(pass, of, tree, at) {
            return;
        }
        if tree.has_same_text(at, old, was) {
            return self.set_passed(pass, of, tree, at);
        }
        let mut next = tree.first(at);
        let mut beside = old.first(was);
        while let Some(child) = next {
            let pair = match self.shape(of) {
                Shape::List { item, .. } => Some(*item).zip(beside),
                Shape::Struct { .. } if tree.is_empty(child) => None,
                Shape::Struct { .. } => self.field_at(of, tree, child).and_then(|field| {
                    Some((field.of, old.get_hashed(was, field.hash, &field.name)?))
                }),
                _ => return,
            };
            if let Some((of, was)) = pair {
                self.skip_at(pass, of, (old, was), tree, child);
            }
            (next, beside) = (tree.next(child), beside.and_then(|at| old.next(at)));
        }
    }
}
