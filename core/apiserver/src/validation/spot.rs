//! A place in the object that is being checked, and the list of what is wrong there.

use super::name::Faults;
use crate::{
    limits::MAX_CAUSES,
    status::{FieldError, Shown},
    tree::{At, Kind, Tree},
};
use std::borrow::Cow;

/// A field or item, there or not, that knows its path. The path is written only when there is something to say.
#[derive(Copy, Clone, Debug)]
pub(super) struct Spot<'a> {
    tree: &'a Tree,
    at: Option<At>,
    step: Step<'a>,
}

#[derive(Copy, Clone, Debug)]
enum Step<'a> {
    Root,
    Field(&'a Spot<'a>, &'a str),
    Index(&'a Spot<'a>, usize),
    Key(&'a Spot<'a>, &'a str),
    /// Another place in the same object, under a path of its own.
    Named(&'a str),
}

impl<'a> Spot<'a> {
    pub(super) fn root(tree: &'a Tree) -> Self {
        Self {
            tree,
            at: Some(tree.root()),
            step: Step::Root,
        }
    }

    /// A place that has `path` in messages.
    pub(super) fn at(tree: &'a Tree, at: At, path: &'a str) -> Self {
        Self {
            tree,
            at: Some(at),
            step: Step::Named(path),
        }
    }

    /// The object that it is in, and where, if it is there.
    pub(super) fn place(&self) -> (&'a Tree, Option<At>) {
        (self.tree, self.at)
    }

    /// The same place, with another path in messages.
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

    /// The items of a list.
    pub(super) fn items(&'a self) -> impl Iterator<Item = Self> {
        let items = self.at.into_iter().flat_map(|at| self.tree.items(at));
        items.enumerate().map(|(i, at)| Self {
            tree: self.tree,
            at: Some(at),
            step: Step::Index(self, i),
        })
    }

    /// The entries of a map: key and value, whose path is `path[key]`.
    pub(super) fn entries(&'a self) -> impl Iterator<Item = (&'a str, Self)> {
        let fields = self.at.into_iter().flat_map(|at| self.tree.fields(at));
        fields.map(|(key, at)| {
            let spot = Self {
                tree: self.tree,
                at: Some(at),
                step: Step::Key(self, key),
            };
            (key, spot)
        })
    }

    /// Whether it is there and not null.
    pub(super) fn exists(&self) -> bool {
        self.at.is_some()
    }

    /// How many items or fields it has.
    pub(super) fn len(&self) -> usize {
        self.at.map_or(0, |at| self.tree.len(at))
    }

    /// Whether it is absent, an empty string, or has no items or fields.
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

    /// The string; empty if there is none.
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

    /// The strings of a list.
    pub(super) fn texts(&'a self) -> Vec<Cow<'a, str>> {
        let items = self.at.into_iter().flat_map(|at| self.tree.items(at));
        items.filter_map(|at| self.tree.str(at)).collect()
    }

    /// Whether both mean the same; absent equals empty, as in upstream's comparisons.
    pub(super) fn same(&self, other: &Spot<'_>) -> bool {
        match (self.at, other.at) {
            (Some(a), Some(b)) => self.tree.equal(a, other.tree, b),
            _ => self.is_empty() && other.is_empty(),
        }
    }

    /// What it is, if it is there.
    pub(super) fn kind(&self) -> Option<Kind> {
        self.at.map(|at| self.tree.kind(at))
    }

    /// Its JSON; `null` if it is absent.
    pub(super) fn json(&self) -> String {
        let bytes = self.at.map(|at| self.tree.bytes_at(at));
        bytes.map_or_else(
            || "null".into(),
            |b| String::from_utf8_lossy(&b).into_owned(),
        )
    }

    /// Such as `spec.containers[0].name`.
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

    /// The value as messages show it: an absent one as the empty string.
    pub(super) fn shown(&self) -> Shown {
        match self.at {
            Some(at) => Shown::node(self.tree, at),
            None => "".into(),
        }
    }
}

impl Spot<'_> {
    /// The value as messages show it: an absent one as `null`.
    pub(super) fn shown_or_null(&self) -> Shown {
        match self.exists() {
            true => self.shown(),
            false => Shown::plain("null"),
        }
    }
}

/// Once the errors have this many bytes of text, no more are collected.
const MAX_ERROR_BYTES: usize = 1 << 20;

/// What is wrong so far, up to [`MAX_CAUSES`] errors.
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

    pub(super) fn required(&mut self, spot: &Spot<'_>, detail: &str) {
        self.push(FieldError::required(spot.path(), detail));
    }

    pub(super) fn forbidden(&mut self, spot: &Spot<'_>, detail: impl Into<String>) {
        self.push(FieldError::forbidden(spot.path(), detail));
    }

    /// The value of the place is shown.
    pub(super) fn invalid(&mut self, spot: &Spot<'_>, detail: impl Into<String>) {
        if !self.is_full() {
            self.push(FieldError::invalid(spot.path(), spot.shown(), detail));
        }
    }

    /// Another value is shown.
    pub(super) fn invalid_as(
        &mut self,
        spot: &Spot<'_>,
        shown: impl Into<Shown>,
        detail: impl Into<String>,
    ) {
        self.push(FieldError::invalid(spot.path(), shown, detail));
    }

    /// One error for each fault of the place's value.
    pub(super) fn faults(&mut self, spot: &Spot<'_>, faults: Faults) {
        for fault in faults {
            self.invalid(spot, fault);
        }
    }

    /// One error for each fault of another value.
    pub(super) fn faults_of(&mut self, spot: &Spot<'_>, value: &str, faults: Faults) {
        for fault in faults {
            self.invalid_as(spot, value, fault);
        }
    }

    pub(super) fn duplicate(&mut self, spot: &Spot<'_>) {
        if !self.is_full() {
            self.push(FieldError::duplicate(spot.path(), spot.shown()));
        }
    }

    pub(super) fn not_found(&mut self, spot: &Spot<'_>) {
        self.push(FieldError::not_found(spot.path(), spot.shown()));
    }

    pub(super) fn not_supported(&mut self, spot: &Spot<'_>, supported: &[&str]) {
        self.push(FieldError::not_supported(
            spot.path(),
            spot.shown(),
            supported,
        ));
    }

    pub(super) fn too_long(&mut self, spot: &Spot<'_>, most: usize) {
        self.push(FieldError::too_long(spot.path(), most));
    }

    pub(super) fn too_many(&mut self, spot: &Spot<'_>, most: usize) {
        self.push(FieldError::too_many(spot.path(), spot.len(), most));
    }

    /// Complains of a negative number.
    pub(super) fn not_negative(&mut self, spot: &Spot<'_>) {
        if spot.number().is_some_and(|n| n < 0) {
            self.invalid(spot, "must be greater than or equal to 0");
        }
    }

    /// Complains of zero or less; nothing is good.
    pub(super) fn positive(&mut self, spot: &Spot<'_>) {
        if spot.number().is_some_and(|n| n <= 0) {
            self.invalid(spot, "must be greater than zero");
        }
    }

    /// Complains of a value that is missing or none of these.
    pub(super) fn one_of(&mut self, spot: &Spot<'_>, supported: &[&str]) {
        if spot.is_empty() {
            self.required(spot, "");
        } else if !supported.contains(&&*spot.text()) {
            self.not_supported(spot, supported);
        }
    }

    /// Complains of a change, and shows the value as a type of upstream's: see [`internal`](super::internal). Without a type
    /// it is shown as it is. What is absent is `null`.
    pub(super) fn unchanged_as(&mut self, new: &Spot<'_>, old: &Spot<'_>, of: &str) {
        if !new.same(old) {
            let shown = match of {
                "" => new.shown_or_null(),
                _ if !new.exists() => Shown::plain("null"),
                of => super::internal::show(new, of),
            };
            self.invalid_as(new, shown, "field is immutable");
        }
    }

    /// Complains of a change.
    pub(super) fn unchanged(&mut self, new: &Spot<'_>, old: &Spot<'_>) {
        if !new.same(old) {
            self.invalid(new, "field is immutable");
        }
    }
}
