//! Defaulting: sets the fields that an object omits.
//!
//! Sources: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/defaulting/algorithm.go` and
//! `pkg/apis/core/v1/defaults.go`.

use super::{Name, Schema, Shape, TypeId};
use crate::limit_values::MAX_OBJECT_BYTES;
use crate::tree::{Kind as Form, NodeId, Pass, Tree};

/// A defaulting rule, for built-in and custom kinds alike.
#[derive(Debug, Clone)]
#[doc(hidden)]
pub struct Rule {
    /// The conditions, which must all hold.
    #[doc(hidden)]
    pub when: Vec<Condition>,
    /// The path of the field, relative to the object; empty if `value` is a [`DefaultValue::Act`].
    #[doc(hidden)]
    pub path: Vec<Name>,
    /// Whether the default also replaces zero, an empty string and an empty list.
    #[doc(hidden)]
    pub over_zero: bool,
    /// Whether the default also replaces `null`.
    #[doc(hidden)]
    pub over_null: bool,
    #[doc(hidden)]
    pub value: DefaultValue,
}

#[derive(Debug, Clone)]
#[doc(hidden)]
pub enum Condition {
    Present(Vec<Name>),
    Absent(Vec<Name>),
    Is(Vec<Name>, Name),
    /// The object has no field but `name`.
    Alone,
}

#[derive(Debug, Clone)]
#[doc(hidden)]
pub enum DefaultValue {
    /// A constant, in JSON.
    Json(Name),
    /// A copy of another field of the object.
    Copy(Vec<Name>),
    /// A function that computes the JSON from the object.
    Find(fn(&Tree, NodeId) -> Option<String>),
    /// A function that changes the object itself.
    Act(fn(&mut Tree, NodeId)),
}

/// Applies defaults to absent fields, outer objects first.
///
/// A default is copied into every item of a list. This stops once the defaults alone are larger
/// than an object may be, so that the object is rejected for its size.
pub fn fill(schema: &Schema, root: TypeId, tree: &mut Tree) {
    let at = tree.root();
    let max_added = tree.added_bytes() + 2 * MAX_OBJECT_BYTES;
    fill_at(schema, root, tree, at, max_added);
}

/// Runs [`fill`] on the parts of `tree` that differ from `old`, which has its defaults.
pub fn fill_changed(schema: &Schema, root: TypeId, old: Option<&Tree>, tree: &mut Tree) {
    schema.skip_unchanged(Pass::Default, root, old, tree);
    fill(schema, root, tree);
}

fn fill_at(schema: &Schema, of: TypeId, tree: &mut Tree, at: NodeId, max_added: usize) {
    let kind = schema.get(of);
    if !kind.filled
        || schema.has_passed(Pass::Default, of, tree, at)
        || tree.added_bytes() > max_added
    {
        return;
    }
    match (&kind.shape, tree.kind(at)) {
        (Shape::Struct { .. }, Form::Object) => {
            for rule in &kind.defaults {
                rule.apply(tree, at);
            }
            let mut next = tree.first(at);
            while let Some(child) = next {
                if matches!(tree.kind(child), Form::Object | Form::Array)
                    && let Some(inner) = schema
                        .field_at(of, tree, child)
                        .map(|field| field.of)
                        .or_else(|| schema.additional(of))
                {
                    fill_at(schema, inner, tree, child, max_added);
                }
                next = tree.next(child);
            }
        }
        (Shape::Map { value: inner, .. }, Form::Object)
        | (Shape::List { item: inner, .. }, Form::Array) => {
            let mut next = tree.first(at);
            while let Some(child) = next {
                fill_at(schema, *inner, tree, child, max_added);
                next = tree.next(child);
            }
        }
        _ => {}
    }
    schema.set_passed(Pass::Default, of, tree, at);
}

impl Rule {
    /// Returns the rule for a field's constant default, given in JSON.
    #[doc(hidden)]
    pub fn field(name: Name, json: Name) -> Self {
        Self {
            when: Vec::new(),
            path: vec![name],
            over_zero: false,
            over_null: false,
            value: DefaultValue::Json(json),
        }
    }

    fn apply(&self, tree: &mut Tree, at: NodeId) {
        if !self.when.iter().all(|condition| condition.holds(tree, at)) {
            return;
        }
        if let DefaultValue::Act(act) = self.value {
            return act(tree, at);
        }
        let there = find(tree, at, &self.path);
        let keep = there.is_some_and(|there| match tree.kind(there) {
            Form::Null => !self.over_null,
            Form::Number => !(self.over_zero && tree.f64(there) == Some(0.0)),
            Form::String => {
                !(self.over_zero && tree.str(there).is_some_and(|text| text.is_empty()))
            }
            Form::Array => !(self.over_zero && tree.is_empty(there)),
            _ => true,
        });
        if keep {
            return;
        }
        let json = match &self.value {
            DefaultValue::Json(json) => std::borrow::Cow::Borrowed(&**json),
            DefaultValue::Copy(from) => match find(tree, at, from) {
                Some(from) => tree.string_at(from).into(),
                None => return,
            },
            DefaultValue::Find(find) => match find(tree, at) {
                Some(json) => json.into(),
                None => return,
            },
            DefaultValue::Act(_) => return,
        };
        let Some((last, parents)) = self.path.split_last() else {
            return;
        };
        let parent = parents.iter().fold(at, |at, name| tree.object_at(at, name));
        // Invariant: rules hold valid JSON, which the tests of the table check.
        let _ = tree.set_text(parent, last, &json);
    }
}

impl Condition {
    fn holds(&self, tree: &Tree, at: NodeId) -> bool {
        match self {
            Self::Present(path) => find(tree, at, path).is_some(),
            Self::Absent(path) => find(tree, at, path).is_none(),
            Self::Is(path, json) => {
                find(tree, at, path).is_some_and(|at| tree.bytes_at(at) == json.as_bytes())
            }
            Self::Alone => tree.fields(at).all(|(name, _)| name == "name"),
        }
    }
}

fn find(tree: &Tree, at: NodeId, path: &[Name]) -> Option<NodeId> {
    path.iter().try_fold(at, |at, name| tree.get(at, name))
}
