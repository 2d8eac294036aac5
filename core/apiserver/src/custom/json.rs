//! Reading the JSON of a definition, and formatting values as Go does.

use luthier_object::{
    status::BadValue,
    tree::{Kind as Form, NodeId, Tree, quote},
};
use std::borrow::Cow;

/// A node of a tree. A field that is `null` counts as absent.
#[derive(Clone, Copy)]
pub(super) struct Json<'a> {
    pub(super) tree: &'a Tree,
    pub(super) at: NodeId,
}

impl<'a> Json<'a> {
    pub(super) fn root(tree: &'a Tree) -> Self {
        Self {
            tree,
            at: tree.root(),
        }
    }

    /// Returns the field at a dotted path.
    pub(super) fn get(self, path: &str) -> Option<Self> {
        let at = path
            .split('.')
            .try_fold(self.at, |at, name| self.tree.get(at, name))?;
        (!self.tree.is_null(at)).then_some(Self { at, ..self })
    }

    pub(super) fn object(self, path: &str) -> Option<Self> {
        self.get(path)
            .filter(|found| self.tree.kind(found.at) == Form::Object)
    }

    pub(super) fn text(self, path: &str) -> Cow<'a, str> {
        self.get(path)
            .and_then(|found| self.tree.str(found.at))
            .unwrap_or_default()
    }

    pub(super) fn bool(self, path: &str) -> Option<bool> {
        self.tree.bool(self.get(path)?.at)
    }

    pub(super) fn flag(self, path: &str) -> bool {
        self.bool(path) == Some(true)
    }

    pub(super) fn integer(self, path: &str) -> Option<i64> {
        self.tree.i64(self.get(path)?.at)
    }

    /// Returns the items or fields of the value at a path.
    pub(super) fn children(self, path: &str) -> impl Iterator<Item = Self> + use<'a> {
        let first = self.get(path).and_then(|found| self.tree.first(found.at));
        std::iter::successors(first, move |at| self.tree.next(*at))
            .map(move |at| Self { at, ..self })
    }

    pub(super) fn texts(self, path: &str) -> Vec<String> {
        let texts = self
            .children(path)
            .filter_map(|item| self.tree.str(item.at));
        texts.map(String::from).collect()
    }

    pub(super) fn key(self) -> &'a str {
        self.tree.key(self.at)
    }

    /// Returns whether both have equal values at their paths, or neither has one.
    pub(super) fn is_same(self, path: &str, other: Json<'_>, other_path: &str) -> bool {
        match (self.get(path), other.get(other_path)) {
            (Some(a), Some(b)) => a.tree.equal(a.at, b.tree, b.at),
            (a, b) => a.is_none() && b.is_none(),
        }
    }

    pub(super) fn to_tree(self) -> Tree {
        let mut copy = Tree::object();
        copy.replace_with(copy.root(), self.tree, self.at);
        copy
    }
}

/// Returns a value as JSON with sorted fields, so that equal values have equal texts.
pub(super) fn canonical(tree: &Tree, at: NodeId) -> String {
    canonical_with(tree, at, &|_| true)
}

/// Returns [`canonical`] of an object with only the fields that `keep` selects.
pub(super) fn canonical_with(tree: &Tree, at: NodeId, keep: &dyn Fn(&str) -> bool) -> String {
    let mut out = Vec::new();
    write(tree, at, keep, &mut out);
    String::from_utf8(out).unwrap_or_default()
}

/// Formats a value for an error.
pub(super) fn shown(tree: &Tree, at: NodeId) -> BadValue {
    match tree.kind(at) {
        Form::Array | Form::Object => BadValue::plain(canonical(tree, at)),
        _ => BadValue::node(tree, at),
    }
}

fn write(tree: &Tree, at: NodeId, keep: &dyn Fn(&str) -> bool, out: &mut Vec<u8>) {
    let (brackets, children) = match tree.kind(at) {
        Form::Object => {
            let mut fields = Vec::from_iter(tree.fields(at).filter(|(name, _)| keep(name)));
            fields.sort_unstable();
            (b"{}", fields)
        }
        Form::Array => (b"[]", tree.items(at).map(|item| ("", item)).collect()),
        _ => return tree.write_at(at, out),
    };
    out.push(brackets[0]);
    for (index, (name, child)) in children.into_iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        if brackets == b"{}" {
            quote(name, out);
            out.push(b':');
        }
        write(tree, child, &|_| true, out);
    }
    out.push(brackets[1]);
}
