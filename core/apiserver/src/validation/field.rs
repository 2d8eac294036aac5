//! A cursor into the object under validation.

use luthier_object::{
    status::BadValue,
    tree::{FieldIndex, Kind, NodeId, Tree},
};
use std::{borrow::Cow, collections::BTreeSet};

/// A field or item, present or absent, with its path. The path is formatted only for an error.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Field<'a> {
    tree: &'a Tree,
    at: Option<NodeId>,
    step: Step<'a>,
}

#[derive(Copy, Clone, Debug)]
enum Step<'a> {
    Root,
    Field(&'a Field<'a>, &'a str),
    Index(&'a Field<'a>, usize),
    Key(&'a Field<'a>, &'a str),
    /// Another node in the same object, with a path of its own.
    Named(&'a str),
}

impl<'a> Field<'a> {
    pub(crate) fn root(tree: &'a Tree) -> Self {
        Self {
            tree,
            at: Some(tree.root()),
            step: Step::Root,
        }
    }

    /// Returns the field at `at`, which has `path` in messages.
    pub(crate) fn at(tree: &'a Tree, at: NodeId, path: &'a str) -> Self {
        Self {
            tree,
            at: Some(at),
            step: Step::Named(path),
        }
    }

    /// Returns the tree, and the field's node if it is present.
    pub(crate) fn position(&self) -> (&'a Tree, Option<NodeId>) {
        (self.tree, self.at)
    }

    /// Returns the same field with another path in messages.
    pub(crate) fn called(self, path: &'a str) -> Self {
        Self {
            step: Step::Named(path),
            ..self
        }
    }

    pub(crate) fn get(&'a self, name: &'a str) -> Self {
        let at = self.at.and_then(|at| self.tree.get(at, name));
        Self {
            tree: self.tree,
            at: at.filter(|at| !self.tree.is_null(*at)),
            step: Step::Field(self, name),
        }
    }

    /// Returns the field at a dotted path, such as `spec.selector`.
    pub(crate) fn dig(&'a self, path: &'a str) -> Self {
        Self {
            step: Step::Field(self, path),
            ..self.peek(path)
        }
    }

    /// Like [`dig`](Self::dig), but the result can outlive `self`, and its whole path is `path`.
    pub(crate) fn peek(&self, path: &'a str) -> Self {
        let mut at = self.at;
        let mut rest = path;
        while let Some(parent) = at.filter(|_| !rest.is_empty()) {
            let end = rest.bytes().position(|b| b == b'.').unwrap_or(rest.len());
            at = self.tree.get(parent, &rest[..end]);
            rest = rest.get(end + 1..).unwrap_or_default();
        }
        Self {
            tree: self.tree,
            at: at.filter(|at| !self.tree.is_null(*at)),
            step: Step::Named(path),
        }
    }

    /// Returns the items of a list without their paths, so that they can outlive `self`.
    pub(crate) fn each(self) -> impl Iterator<Item = Self> {
        let items = self.at.into_iter().flat_map(move |at| self.tree.items(at));
        items.map(move |at| Self {
            at: Some(at),
            ..self
        })
    }

    /// Returns the entry of a map, whose path is `path[key]`.
    pub(crate) fn key(&'a self, key: &'a str) -> Self {
        Self {
            step: Step::Key(self, key),
            ..self.get(key)
        }
    }

    /// Returns a function that finds the entries of a map, without paths, in logarithmic time.
    pub(crate) fn indexed(self) -> impl Fn(&str) -> Field<'a> {
        let index = self.at.map(|at| FieldIndex::new(self.tree, at));
        move |key| Self {
            at: index.as_ref().and_then(|index| index.get(self.tree, key)),
            ..self
        }
    }

    /// Returns the same value at the path of `other`.
    pub(crate) fn reported_at(self, other: &Self) -> Self {
        Self {
            step: other.step,
            ..self
        }
    }

    /// Returns the field `name` at the path of the field `alias`.
    pub(crate) fn get_as(&'a self, name: &'a str, alias: &'a str) -> Self {
        Self {
            step: Step::Field(self, alias),
            ..self.get(name)
        }
    }

    /// Returns an absent field at the same path.
    pub(crate) fn absent(self) -> Self {
        Self { at: None, ..self }
    }

    /// Returns the field if it is present.
    pub(crate) fn present(self) -> Option<Self> {
        self.exists().then_some(self)
    }

    /// Returns whether the value is the string `text`. An absent one is the empty string.
    pub(crate) fn is(&self, text: &str) -> bool {
        self.text() == text
    }

    /// Returns whether the value is one of these strings.
    pub(crate) fn is_in(&self, texts: &[&str]) -> bool {
        texts.contains(&&*self.text())
    }

    /// Returns whether the value is `false`, which an absent one is not.
    pub(crate) fn is_false(&self) -> bool {
        self.exists() && !self.flag()
    }

    /// Returns the integer; 0 if there is none.
    pub(crate) fn int(&self) -> i64 {
        self.number().unwrap_or(0)
    }

    /// Returns the items of a list.
    pub(crate) fn items(&'a self) -> impl Iterator<Item = Self> {
        let items = self.at.into_iter().flat_map(|at| self.tree.items(at));
        items.enumerate().map(|(i, at)| Self {
            tree: self.tree,
            at: Some(at),
            step: Step::Index(self, i),
        })
    }

    /// Returns the entries of a map: key and value, whose path is `path[key]`.
    pub(crate) fn entries(&'a self) -> impl Iterator<Item = (&'a str, Self)> {
        let fields = self.at.into_iter().flat_map(|at| self.tree.fields(at));
        fields.map(|(key, at)| {
            let field = Self {
                tree: self.tree,
                at: Some(at),
                step: Step::Key(self, key),
            };
            (key, field)
        })
    }

    /// Returns whether the field is present and not null.
    pub(crate) fn exists(&self) -> bool {
        self.at.is_some()
    }

    /// Returns the number of items or fields.
    pub(crate) fn len(&self) -> usize {
        self.at.map_or(0, |at| self.tree.len(at))
    }

    /// Returns whether it is absent, an empty string, or has no items or fields.
    pub(crate) fn is_empty(&self) -> bool {
        match self.at {
            None => true,
            Some(at) => match self.tree.kind(at) {
                Kind::String => self.text().is_empty(),
                Kind::Array | Kind::Object => self.tree.is_empty(at),
                _ => false,
            },
        }
    }

    /// Returns the string; empty if there is none.
    pub(crate) fn text(&self) -> Cow<'a, str> {
        let text = self.at.and_then(|at| self.tree.str(at));
        text.unwrap_or_default()
    }

    pub(crate) fn number(&self) -> Option<i64> {
        self.tree.i64(self.at?)
    }

    pub(crate) fn flag(&self) -> bool {
        self.at.and_then(|at| self.tree.bool(at)).unwrap_or(false)
    }

    /// Returns the strings of a list.
    pub(crate) fn texts(&self) -> Vec<Cow<'a, str>> {
        let items = self.at.into_iter().flat_map(|at| self.tree.items(at));
        items.filter_map(|at| self.tree.str(at)).collect()
    }

    /// Returns whether both are semantically equal. As in Kubernetes, absent equals empty.
    pub(crate) fn same(&self, other: &Field<'_>) -> bool {
        match (self.at, other.at) {
            (Some(a), Some(b)) => super::equality::equal(self.tree, a, other.tree, b),
            _ => self.is_empty() && other.is_empty(),
        }
    }

    /// Returns the JSON type, or `None` if the field is absent.
    pub(crate) fn kind(&self) -> Option<Kind> {
        self.at.map(|at| self.tree.kind(at))
    }

    /// Returns the field's JSON, or `null` if it is absent.
    pub(crate) fn json(&self) -> String {
        let bytes = self.at.map(|at| self.tree.bytes_at(at));
        bytes.map_or_else(
            || "null".into(),
            |b| String::from_utf8_lossy(&b).into_owned(),
        )
    }

    /// Returns the field's path, such as `spec.containers[0].name`.
    pub(crate) fn path(&self) -> String {
        match self.step {
            Step::Root => String::new(),
            Step::Field(up, name) => match up.path() {
                up if up.is_empty() => name.to_owned(),
                up => format!("{up}.{name}"),
            },
            Step::Index(up, i) => format!("{}[{i}]", up.path()),
            Step::Key(up, key) => format!("{}[{key}]", up.path()),
            Step::Named(path) => path.to_owned(),
        }
    }

    /// Returns the value as messages show it: an absent one as the empty string.
    pub(crate) fn shown(&self) -> BadValue {
        match self.at {
            Some(at) => BadValue::node(self.tree, at),
            None => "".into(),
        }
    }

    /// Returns the value as messages show it: an absent one as `null`.
    pub(crate) fn shown_or_null(&self) -> BadValue {
        if self.exists() {
            self.shown()
        } else {
            BadValue::plain("null")
        }
    }
}

/// The number of values that [`Seen`] holds without allocating.
const INLINE_VALUES: usize = 8;

/// A set for finding duplicates.
pub(crate) struct Seen<T> {
    first: [Option<T>; INLINE_VALUES],
    rest: BTreeSet<T>,
}

impl<T: Ord> Seen<T> {
    pub(crate) fn new() -> Self {
        Self {
            first: [const { None }; INLINE_VALUES],
            rest: BTreeSet::new(),
        }
    }

    pub(crate) fn contains(&self, value: &T) -> bool {
        self.first.iter().flatten().any(|other| other == value) || self.rest.contains(value)
    }

    /// Adds a value, and returns whether it is new.
    pub(crate) fn insert(&mut self, value: T) -> bool {
        for slot in &mut self.first {
            match slot {
                Some(other) if *other == value => return false,
                Some(_) => {}
                None => return slot.replace(value).is_none(),
            }
        }
        self.rest.insert(value)
    }
}

impl<'a> Seen<Cow<'a, str>> {
    /// Collects the string at `path` in each item of a list.
    pub(crate) fn of(list: Field<'a>, path: &'a str) -> Self {
        let mut seen = Self::new();
        for item in list.each() {
            seen.insert(item.peek(path).text());
        }
        seen
    }
}
