//! A cursor into the object under validation, and the list of errors found.

use super::name::Faults;
use crate::{
    limits::MAX_CAUSES,
    status::{BadValue, FieldError},
    tree::{Kind, NodeId, Tree},
};
use std::borrow::Cow;

/// A field or item, present or absent, with its path. The path is formatted only for an error.
#[derive(Copy, Clone, Debug)]
pub(super) struct Field<'a> {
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
    pub(super) fn root(tree: &'a Tree) -> Self {
        Self {
            tree,
            at: Some(tree.root()),
            step: Step::Root,
        }
    }

    /// Returns the field at `at`, which has `path` in messages.
    pub(super) fn at(tree: &'a Tree, at: NodeId, path: &'a str) -> Self {
        Self {
            tree,
            at: Some(at),
            step: Step::Named(path),
        }
    }

    /// Returns the tree, and the field's node if it is present.
    pub(super) fn position(&self) -> (&'a Tree, Option<NodeId>) {
        (self.tree, self.at)
    }

    /// Returns the same field with another path in messages.
    pub(super) fn called(self, path: &'a str) -> Self {
        Self {
            step: Step::Named(path),
            ..self
        }
    }

    pub(super) fn get(&'a self, name: &'a str) -> Self {
        let at = self.at.and_then(|at| self.tree.get(at, name));
        Self {
            tree: self.tree,
            at: at.filter(|at| !self.tree.is_null(*at)),
            step: Step::Field(self, name),
        }
    }

    /// Returns the items of a list.
    pub(super) fn items(&'a self) -> impl Iterator<Item = Self> {
        let items = self.at.into_iter().flat_map(|at| self.tree.items(at));
        items.enumerate().map(|(i, at)| Self {
            tree: self.tree,
            at: Some(at),
            step: Step::Index(self, i),
        })
    }

    /// Returns the entries of a map: key and value, whose path is `path[key]`.
    pub(super) fn entries(&'a self) -> impl Iterator<Item = (&'a str, Self)> {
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
    pub(super) fn exists(&self) -> bool {
        self.at.is_some()
    }

    /// Returns the number of items or fields.
    pub(super) fn len(&self) -> usize {
        self.at.map_or(0, |at| self.tree.len(at))
    }

    /// Returns whether it is absent, an empty string, or has no items or fields.
    pub(super) fn is_empty(&self) -> bool {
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
    pub(super) fn text(&self) -> Cow<'a, str> {
        let text = self.at.and_then(|at| self.tree.str(at));
        text.unwrap_or_default()
    }

    pub(super) fn number(&self) -> Option<i64> {
        self.tree.i64(self.at?)
    }

    pub(super) fn flag(&self) -> bool {
        self.at.and_then(|at| self.tree.bool(at)).unwrap_or(false)
    }

    /// Returns the strings of a list.
    pub(super) fn texts(&'a self) -> Vec<Cow<'a, str>> {
        let items = self.at.into_iter().flat_map(|at| self.tree.items(at));
        items.filter_map(|at| self.tree.str(at)).collect()
    }

    /// Returns whether both are semantically equal. As in Kubernetes, absent equals empty.
    pub(super) fn same(&self, other: &Field<'_>) -> bool {
        match (self.at, other.at) {
            (Some(a), Some(b)) => self.tree.equal(a, other.tree, b),
            _ => self.is_empty() && other.is_empty(),
        }
    }

    /// Returns the JSON type, or `None` if the field is absent.
    pub(super) fn kind(&self) -> Option<Kind> {
        self.at.map(|at| self.tree.kind(at))
    }

    /// Returns the field's JSON, or `null` if it is absent.
    pub(super) fn json(&self) -> String {
        let bytes = self.at.map(|at| self.tree.bytes_at(at));
        bytes.map_or_else(
            || "null".into(),
            |b| String::from_utf8_lossy(&b).into_owned(),
        )
    }

    /// Returns the field's path, such as `spec.containers[0].name`.
    pub(super) fn path(&self) -> String {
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
    pub(super) fn shown(&self) -> BadValue {
        match self.at {
            Some(at) => BadValue::node(self.tree, at),
            None => "".into(),
        }
    }
}

impl Field<'_> {
    /// Returns the value as messages show it: an absent one as `null`.
    pub(super) fn shown_or_null(&self) -> BadValue {
        match self.exists() {
            true => self.shown(),
            false => BadValue::plain("null"),
        }
    }
}

/// Once the errors have this many bytes of text, no more are collected.
const MAX_ERROR_BYTES: usize = 1 << 20;

/// The errors found so far, up to [`MAX_CAUSES`].
#[derive(Debug, Default)]
pub(super) struct Errors(pub(super) Vec<FieldError>, Tally);

#[derive(Debug, Default)]
struct Tally {
    /// Errors about loopback addresses. A server may allow those, so they must not fill the list.
    loopback: usize,
    bytes: usize,
}

impl Errors {
    pub(super) fn push(&mut self, error: FieldError) {
        if self.is_full() {
            return;
        }
        let body = error.body();
        if !body.ends_with(super::LOOPBACK) {
            self.1.bytes += body.len();
        } else if self.1.loopback < MAX_CAUSES {
            self.1.loopback += 1;
        } else {
            return;
        }
        self.0.push(error);
    }

    fn is_full(&self) -> bool {
        self.0.len() - self.1.loopback >= MAX_CAUSES || self.1.bytes >= MAX_ERROR_BYTES
    }

    pub(super) fn required(&mut self, field: &Field<'_>, detail: &str) {
        self.push(FieldError::required(field.path(), detail));
    }

    pub(super) fn forbidden(&mut self, field: &Field<'_>, detail: impl Into<String>) {
        self.push(FieldError::forbidden(field.path(), detail));
    }

    /// Records an invalid value.
    pub(super) fn invalid(&mut self, field: &Field<'_>, detail: impl Into<String>) {
        if !self.is_full() {
            // The whole value is formatted, however little of it the error keeps.
            let shown = field.shown();
            let omitted_bytes = shown.omitted_bytes();
            self.push(FieldError::invalid(field.path(), shown, detail));
            self.1.bytes += omitted_bytes;
        }
    }

    /// Records an invalid field, with `shown` as the value in the message.
    pub(super) fn invalid_as(
        &mut self,
        field: &Field<'_>,
        shown: impl Into<BadValue>,
        detail: impl Into<String>,
    ) {
        self.push(FieldError::invalid(field.path(), shown, detail));
    }

    /// Records one error for each of the `faults` of the field's value.
    pub(super) fn faults(&mut self, field: &Field<'_>, faults: Faults) {
        for fault in faults {
            self.invalid(field, fault);
        }
    }

    /// Records one error for each of the `faults` of `value`.
    pub(super) fn faults_of(&mut self, field: &Field<'_>, value: &str, faults: Faults) {
        for fault in faults {
            self.invalid_as(field, value, fault);
        }
    }

    pub(super) fn duplicate(&mut self, field: &Field<'_>) {
        if !self.is_full() {
            self.push(FieldError::duplicate(field.path(), field.shown()));
        }
    }

    pub(super) fn not_found(&mut self, field: &Field<'_>) {
        self.push(FieldError::not_found(field.path(), field.shown()));
    }

    pub(super) fn not_supported(&mut self, field: &Field<'_>, supported: &[&str]) {
        self.push(FieldError::not_supported(
            field.path(),
            field.shown(),
            supported,
        ));
    }

    pub(super) fn too_long(&mut self, field: &Field<'_>, most: usize) {
        self.push(FieldError::too_long(field.path(), most));
    }

    pub(super) fn too_many(&mut self, field: &Field<'_>, most: usize) {
        self.push(FieldError::too_many(field.path(), field.len(), most));
    }

    /// Rejects a negative number.
    pub(super) fn not_negative(&mut self, field: &Field<'_>) {
        if field.number().is_some_and(|n| n < 0) {
            self.invalid(field, "must be greater than or equal to 0");
        }
    }

    /// Rejects zero or a negative number. An absent value passes.
    pub(super) fn positive(&mut self, field: &Field<'_>) {
        if field.number().is_some_and(|n| n <= 0) {
            self.invalid(field, "must be greater than zero");
        }
    }

    /// Rejects a value that is missing or not in `supported`.
    pub(super) fn one_of(&mut self, field: &Field<'_>, supported: &[&str]) {
        if field.is_empty() {
            self.required(field, "");
        } else if !supported.contains(&&*field.text()) {
            self.not_supported(field, supported);
        }
    }

    /// Rejects a change, and prints the value as the Go type `of`: see
    /// [`internal`](super::internal). Without a type it is printed as it is, and as `null` if it is
    /// absent.
    pub(super) fn unchanged_as(&mut self, new: &Field<'_>, old: &Field<'_>, of: &str) {
        if !new.same(old) {
            let shown = match of {
                "" => new.shown_or_null(),
                _ if !new.exists() => BadValue::plain("null"),
                of => super::internal::show(new, of),
            };
            self.invalid_as(new, shown, "field is immutable");
        }
    }

    /// Rejects a change.
    pub(super) fn unchanged(&mut self, new: &Field<'_>, old: &Field<'_>) {
        if !new.same(old) {
            self.invalid(new, "field is immutable");
        }
    }
}
