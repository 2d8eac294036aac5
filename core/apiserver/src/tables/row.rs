//! A cursor into the object of a row, with the formats that several kinds share.

use super::since;
use crate::request::Selector;
use jiff::Timestamp;
use luthier_object::tree::{NodeId, Tree};

/// An object or a part of it, present or absent. Paths are separated by dots, and the empty path is
/// the part itself.
#[derive(Clone, Copy)]
pub(crate) struct Row<'a> {
    pub(crate) object: &'a Tree,
    pub(crate) now: Timestamp,
    at: Option<NodeId>,
}

impl Row<'_> {
    pub(crate) fn new(object: &Tree, now: Timestamp) -> Row<'_> {
        Row {
            object,
            now,
            at: Some(object.root()),
        }
    }

    pub(crate) fn get(self, path: &str) -> Self {
        path.split_terminator('.').fold(self, Self::key)
    }

    /// Returns a field whose name may contain dots.
    pub(crate) fn key(self, name: &str) -> Self {
        let at = self.at.and_then(|at| self.object.get(at, name));
        let at = at.filter(|at| !self.object.is_null(*at));
        Self { at, ..self }
    }

    pub(crate) fn has(self, path: &str) -> bool {
        self.get(path).at.is_some()
    }

    /// Returns a scalar as text; empty if it is absent.
    pub(crate) fn text(self, path: &str) -> String {
        self.get(path)
            .at
            .map_or_else(String::new, |at| match self.object.str(at) {
                Some(text) => text.into_owned(),
                None => String::from_utf8_lossy(&self.object.bytes_at(at)).into_owned(),
            })
    }

    /// Returns a scalar as text, unless it is absent or empty.
    pub(crate) fn some(self, path: &str) -> Option<String> {
        Some(self.text(path)).filter(|text| !text.is_empty())
    }

    pub(crate) fn or(self, path: &str, fallback: &str) -> String {
        self.some(path).unwrap_or_else(|| fallback.to_owned())
    }

    /// Returns an integer; 0 if it is absent.
    pub(crate) fn number(self, path: &str) -> i64 {
        self.get(path)
            .at
            .and_then(|at| self.object.i64(at))
            .unwrap_or(0)
    }

    pub(crate) fn flag(self, path: &str) -> bool {
        self.get(path).at.and_then(|at| self.object.bool(at)) == Some(true)
    }

    /// Returns the number of items or fields.
    pub(crate) fn count(self, path: &str) -> i64 {
        self.get(path).at.map_or(0, |at| self.object.len(at) as i64)
    }

    /// Formats the age of a timestamp, or returns `<unknown>`.
    pub(crate) fn age(self, path: &str) -> String {
        since(self.some(path).as_deref(), self.now)
    }

    pub(crate) fn annotation(self, name: &str) -> String {
        self.get("metadata.annotations").key(name).text("")
    }

    /// Returns the object's name, marked as the default class if one of `annotations` is true.
    pub(crate) fn class_name(self, annotations: &[&str]) -> String {
        let is_default = annotations
            .iter()
            .any(|name| self.annotation(name) == "true");
        self.text("metadata.name") + if is_default { " (default)" } else { "" }
    }

    pub(crate) fn items(self, path: &str) -> Vec<Self> {
        let items = self
            .get(path)
            .at
            .into_iter()
            .flat_map(|at| self.object.items(at));
        items.map(Some).map(|at| Self { at, ..self }).collect()
    }

    /// Returns the text of `field` in each item of a list.
    pub(crate) fn each(self, path: &str, field: &str) -> Vec<String> {
        self.items(path)
            .iter()
            .map(|item| item.text(field))
            .collect()
    }

    /// Returns the keys and values of a map of scalars, sorted by key.
    pub(crate) fn entries(self, path: &str) -> Vec<(String, String)> {
        let fields = self
            .get(path)
            .at
            .into_iter()
            .flat_map(|at| self.object.fields(at));
        let text = |at| Self { at, ..self }.text("");
        let mut all = Vec::from_iter(fields.map(|(key, at)| (key.to_owned(), text(Some(at)))));
        all.sort();
        all
    }

    /// Returns the first item of a list that has this `type`.
    pub(crate) fn of_type(self, path: &str, kind: &str) -> Self {
        let found = self
            .items(path)
            .into_iter()
            .find(|item| item.text("type") == kind);
        found.unwrap_or(Self { at: None, ..self })
    }

    pub(crate) fn condition(self, kind: &str) -> Self {
        self.of_type("status.conditions", kind)
    }

    /// Formats a map as `a=b,c=d`, or returns `<none>`.
    pub(crate) fn labels(self, path: &str) -> String {
        let pairs = self
            .entries(path)
            .into_iter()
            .map(|(key, value)| format!("{key}={value}"));
        let mut pairs = Vec::from_iter(pairs);
        pairs.sort();
        or_none(pairs.join(","))
    }

    /// Formats a LabelSelector, or returns `<none>`.
    pub(crate) fn selector(self, path: &str) -> String {
        let format = |at| Selector::of_labels(self.object, at).to_string();
        or_none(self.get(path).at.map(format).unwrap_or_default())
    }

    /// Returns the distinct addresses in `status.loadBalancer`, sorted.
    pub(crate) fn load_balancers(self) -> Vec<String> {
        let points = self.items("status.loadBalancer.ingress").into_iter();
        let mut all =
            Vec::from_iter(points.filter_map(|at| at.some("ip").or_else(|| at.some("hostname"))));
        all.sort();
        all.dedup();
        all
    }
}

pub(crate) fn or_none(text: String) -> String {
    if text.is_empty() {
        "<none>".into()
    } else {
        text
    }
}

/// Lists the first three items and the number of the rest, or returns `fallback` without any.
pub(crate) fn with_more(all: &[String], fallback: &str) -> String {
    match all.split_at(all.len().min(3)) {
        ([], _) => fallback.to_owned(),
        (first, []) => first.join(","),
        (first, rest) => format!("{} + {} more...", first.join(","), rest.len()),
    }
}
