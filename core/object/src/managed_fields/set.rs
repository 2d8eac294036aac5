//! Sets of field paths.

use std::borrow::Cow;
use std::cmp::Ordering;

use crate::limits::{MAX_PATH_BYTES, abridged};
use crate::tree::{Kind as Form, Tree, escape_into, scan, unescape};

/// The most searches that [`Set::may_overlap`] makes. Parsing is faster than many.
const MAX_SEARCHES: usize = 12;

/// One step of a path.
#[derive(Debug, Clone, PartialEq, Eq)]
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

impl Ord for Element<'_> {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            // The first bytes of two names mostly differ, which saves a call of `memcmp`.
            (Self::Field(a), Self::Field(b)) => a
                .as_bytes()
                .first()
                .cmp(&b.as_bytes().first())
                .then_with(|| a.cmp(b)),
            (Self::Item(a), Self::Item(b)) => a.cmp(b),
            (Self::Field(_), Self::Item(_)) => Ordering::Less,
            (Self::Item(_), Self::Field(_)) => Ordering::Greater,
        }
    }
}

impl PartialOrd for Element<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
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

    /// Appends the element as a key of `fieldsV1`, with its colon.
    #[inline]
    fn write(&self, out: &mut String) {
        out.push('"');
        match self {
            Self::Field(name) => {
                out.push_str("f:");
                escape_into(name, out);
            }
            Self::Item(item) => escape_into(item, out),
        }
        out.push_str("\":");
    }

    /// Appends the element as messages print it: `.name`, `[name="a"]`, `[="a"]`, `[0]`.
    pub(super) fn show(&self, out: &mut String) {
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

    /// Parses `fieldsV1` from compact JSON. Returns `None` if it is not a set.
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        Self::parse_at(text, 0).map(|(set, _)| Self {
            member: false,
            ..set
        })
    }

    /// Returns the set at an offset, and the offset after it.
    fn parse_at(text: &'a str, mut at: usize) -> Option<(Self, usize)> {
        let bytes = text.as_bytes();
        let mut set = Self::default();
        match bytes.get(at..at + 2)? {
            b"{}" => return Some((Self::leaf(), at + 2)),
            b"nu" => return Some((Self::leaf(), at + "null".len())),
            b"{\"" => {}
            _ => return None,
        }
        while *bytes.get(at)? != b'}' {
            let plain_end = scan::plain_end(bytes, at + 2);
            let end = scan::string_end(bytes, plain_end);
            let value = |written: &'a str| {
                if end == plain_end {
                    Cow::Borrowed(written)
                } else {
                    Cow::Owned(unescape(written.as_bytes()))
                }
            };
            let (name, (inner, after)) = (text.get(at + 2..end)?, Self::parse_at(text, end + 2)?);
            match name.as_bytes() {
                b"." => set.member = true,
                [b'f', b':', ..] => set.push(Element::Field(value(&name[2..])), inner),
                [b'k' | b'v' | b'i', b':', ..] => set.push(Element::Item(value(name)), inner),
                // Reserved for later types of elements.
                [_, b':', ..] => {}
                _ => return None,
            }
            at = after;
        }
        set.sort();
        set.member |= set.children.is_empty();
        Some((set, at + 1))
    }

    /// Rewrites the items of a client's set in their one form. Returns `None` if one is malformed.
    pub(super) fn normalized(self) -> Option<Set<'static>> {
        let mut set = Set {
            member: self.member,
            children: Vec::new(),
        };
        for (mut element, inner) in self.children {
            if let Element::Item(item) = &element {
                let (prefix, json) = item.split_at(2);
                let value = Tree::parse(json.to_owned().into()).ok()?;
                let (("k:", Form::Object) | ("i:", Form::Number) | ("v:", _)) =
                    (prefix, value.kind(value.root()))
                else {
                    return None;
                };
                let mut text = prefix.to_owned();
                value.push_sorted(value.root(), &mut text);
                element = Element::item(text);
            }
            set.push(element.into_owned(), inner.normalized()?);
        }
        set.sort();
        set.children.dedup_by(|a, b| a.0 == b.0);
        Some(set)
    }

    /// Writes `fieldsV1`.
    pub(super) fn write(&self, out: &mut String) {
        out.push('{');
        if self.member && !self.children.is_empty() {
            out.push_str("\".\":{},");
        }
        for (index, (element, inner)) in self.children.iter().enumerate() {
            if index > 0 {
                out.push(',');
            }
            element.write(out);
            if inner.children.is_empty() {
                out.push_str("{}");
            } else {
                inner.write(out);
            }
        }
        out.push('}');
    }

    /// Returns false only if the text of a `fieldsV1` has none of these paths.
    pub(super) fn may_overlap(&self, text: &str) -> bool {
        self.is_named_in(text, &mut String::new(), &mut 0)
    }

    fn is_named_in(&self, text: &str, key: &mut String, searches: &mut usize) -> bool {
        self.children.iter().any(|(element, inner)| {
            *searches += 1;
            if *searches > MAX_SEARCHES {
                return true;
            }
            key.clear();
            element.write(key);
            let found = memchr::memmem::find(text.as_bytes(), key.as_bytes());
            found.is_some_and(|at| inner.member || inner.is_named_in(&text[at..], key, searches))
        })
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
        self.children.sort_by(|a, b| a.0.cmp(&b.0));
    }

    /// Returns the subset below `element`.
    pub(super) fn get(&self, element: &Element<'_>) -> Option<&Self> {
        let found = self
            .children
            .binary_search_by(|(known, _)| known.cmp(element))
            .ok()?;
        Some(&self.children[found].1)
    }

    /// Returns the set of one top-level field.
    pub(super) fn of_field(name: &'a str) -> Self {
        Self {
            member: false,
            children: vec![(Element::field(name), Self::leaf())],
        }
    }

    pub(super) fn is_subset(&self, other: &Set<'_>) -> bool {
        (other.member || !self.member)
            && self.children.iter().all(|(element, inner)| {
                other
                    .get(element)
                    .is_some_and(|other| inner.is_subset(other))
            })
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
    pub(super) fn subtract(&mut self, other: &Set<'_>) {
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
    pub(super) fn intersection(&self, other: &Set<'_>) -> Self {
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
