//! Sets of field paths.

use std::borrow::Cow;
use std::cmp::Ordering;

use crate::limits::{MAX_PATH_BYTES, abridged};
use crate::tree::{NodeId, Tree, quote};

/// One step of a path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Element<'a> {
    /// A field, by its name.
    Field(Cow<'a, str>),
    /// An item, as `fieldsV1` writes it: `k:{"name":"a"}`, `v:"a"` or `i:0`.
    Item(Cow<'a, str>),
}

/// A set of paths into an object, as `fieldsV1` has it. A path can be in the set with or without
/// those that lead to it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Set<'a> {
    /// Whether this path itself is in the set.
    pub(super) member: bool,
    /// The subsets below each child element, sorted.
    pub(super) children: Vec<(Element<'a>, Set<'a>)>,
}

impl<'a> Element<'a> {
    pub(super) fn field(name: &'a str) -> Self {
        Self::Field(Cow::Borrowed(name))
    }

    pub(super) fn item(text: String) -> Self {
        Self::Item(Cow::Owned(text))
    }

    pub(super) fn into_owned(self) -> Element<'static> {
        match self {
            Self::Field(name) => Element::Field(Cow::Owned(name.into_owned())),
            Self::Item(item) => Element::Item(Cow::Owned(item.into_owned())),
        }
    }

    /// Appends the element as messages print it: `.name`, `[name="a"]`, `[="a"]`, `[0]`.
    fn show(&self, out: &mut String) {
        match self {
            Self::Field(name) => {
                out.push('.');
                out.push_str(name);
            }
            Self::Item(item) => {
                out.push('[');
                out.push_str(&self.key(item));
                out.push(']');
            }
        }
    }

    fn key(&self, item: &str) -> String {
        let value = item.get(2..).unwrap_or_default();
        match item.get(..2) {
            Some("k:") => {
                let Ok(keys) = Tree::parse(value.to_owned().into()) else {
                    return value.to_owned();
                };
                let fields = keys.fields(keys.root());
                let fields = fields.map(|(name, at)| {
                    format!("{name}={}", String::from_utf8_lossy(&keys.bytes_at(at)))
                });
                fields.collect::<Vec<_>>().join(",")
            }
            Some("v:") => format!("={value}"),
            _ => value.to_owned(),
        }
    }

    /// Returns the key alone: `name="a"`.
    pub(super) fn shown_key(&self) -> String {
        match self {
            Self::Field(name) => name.to_string(),
            Self::Item(item) => self.key(item),
        }
    }
}

impl<'a> Set<'a> {
    /// Returns the set that contains only its own path.
    pub(super) fn leaf() -> Self {
        Self {
            member: true,
            children: Vec::new(),
        }
    }

    /// Reads `fieldsV1`.
    pub(super) fn read(tree: &'a Tree, at: NodeId) -> Self {
        let mut set = Self::default();
        let mut sorted = true;
        for (name, child) in tree.fields(at) {
            if name == "." {
                set.member = true;
                continue;
            }
            let element = match name.strip_prefix("f:") {
                Some(field) => Element::field(field),
                None => Element::Item(Cow::Borrowed(name)),
            };
            let mut inner = Self::read(tree, child);
            inner.member |= inner.children.is_empty();
            sorted &= set.children.last().is_none_or(|(last, _)| *last < element);
            set.children.push((element, inner));
        }
        if !sorted {
            set.children.sort_by(|a, b| a.0.cmp(&b.0));
        }
        set
    }

    /// Writes `fieldsV1`.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.push(b'{');
        let mut first = true;
        if self.member && !self.children.is_empty() {
            out.extend_from_slice(b"\".\":{}");
            first = false;
        }
        for (element, inner) in &self.children {
            if !std::mem::take(&mut first) {
                out.push(b',');
            }
            match element {
                Element::Field(name) => quote(&format!("f:{name}"), out),
                Element::Item(item) => quote(item, out),
            }
            out.push(b':');
            inner.write(out);
        }
        out.push(b'}');
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        !self.member && self.children.is_empty()
    }

    /// Adds the subset below `element` unless it is empty. Elements can be added in any order if
    /// [`sort`](Self::sort) follows.
    pub(super) fn push(&mut self, element: Element<'a>, inner: Self) {
        if !inner.is_empty() {
            self.children.push((element, inner));
        }
    }

    pub(super) fn sort(&mut self) {
        if !self.children.is_sorted_by(|a, b| a.0 <= b.0) {
            self.children.sort_by(|a, b| a.0.cmp(&b.0));
        }
    }

    /// Returns the subset below `element`.
    pub(super) fn get(&self, element: &Element<'_>) -> Option<&Self> {
        let found = self
            .children
            .binary_search_by(|(known, _)| compare(known, element))
            .ok()?;
        Some(&self.children[found].1)
    }

    /// Adds another set.
    pub(super) fn unite(&mut self, other: &Self) {
        self.member |= other.member;
        let known = self.children.len();
        for (element, inner) in &other.children {
            match self.children[..known].binary_search_by(|(known, _)| known.cmp(element)) {
                Ok(found) => self.children[found].1.unite(inner),
                Err(_) => self.children.push((element.clone(), inner.clone())),
            }
        }
        if self.children.len() > known {
            self.sort();
        }
    }

    /// Removes the paths that are in another set.
    pub(super) fn subtract(&mut self, other: &Self) {
        self.member &= !other.member;
        if other.children.is_empty() {
            return;
        }
        self.children.retain_mut(|(element, inner)| {
            if let Some(other) = other.get(element) {
                inner.subtract(other);
            }
            !inner.is_empty()
        });
    }

    /// Returns the paths that are in both sets.
    pub(super) fn intersection(&self, other: &Self) -> Self {
        let mut both = Self {
            member: self.member && other.member,
            children: Vec::new(),
        };
        for (element, inner) in &self.children {
            if let Some(other) = other.get(element) {
                both.push(element.clone(), inner.intersection(other));
            }
        }
        both
    }

    /// Removes a field and all paths below it.
    pub(super) fn remove_below(&mut self, path: &[&str]) {
        let Some((first, rest)) = path.split_first() else {
            *self = Self::default();
            return;
        };
        self.children.retain_mut(|(element, inner)| {
            if matches!(element, Element::Field(name) if name == first) {
                inner.remove_below(rest);
            }
            !inner.is_empty()
        });
    }

    /// Returns all paths as messages print them, such as `.spec.ports[port=80].name`. At each
    /// level, members come before the paths below them.
    pub(super) fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        self.collect(&mut String::new(), &mut paths);
        paths
    }

    fn collect(&self, path: &mut String, paths: &mut Vec<String>) {
        let len = path.len();
        for (element, _) in self.children.iter().filter(|(_, inner)| inner.member) {
            element.show(path);
            paths.push(abridged(path, MAX_PATH_BYTES).into_owned());
            path.truncate(len);
        }
        for (element, inner) in self
            .children
            .iter()
            .filter(|(_, inner)| !inner.children.is_empty())
        {
            element.show(path);
            inner.collect(path, paths);
            path.truncate(len);
        }
    }
}

/// Compares two elements with different lifetimes.
fn compare(a: &Element<'_>, b: &Element<'_>) -> Ordering {
    match (a, b) {
        (Element::Field(a), Element::Field(b)) | (Element::Item(a), Element::Item(b)) => a.cmp(b),
        (Element::Field(_), Element::Item(_)) => Ordering::Less,
        (Element::Item(_), Element::Field(_)) => Ordering::Greater,
    }
}
