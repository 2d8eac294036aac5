//! JSON objects as flat trees over their own text: what the request path reads, edits and writes.
//!
//! A [`Tree`] is one vector of 24-byte nodes over the bytes that were parsed. A scalar is a span of that text; what an
//! edit adds is appended to a buffer of the tree's own; nothing is allocated for a node. Nodes are named by [`At`], which
//! is `Copy` and stays valid until the tree is dropped, also for nodes that were unlinked.
//!
//! ```
//! use luthier_apiserver::tree::Tree;
//!
//! let mut t = Tree::parse(r#"{"kind":"ConfigMap","metadata":{"name":"a"}}"#.into()).unwrap();
//! let meta = t.get(t.root(), "metadata").unwrap();
//! assert_eq!(t.field_str(meta, "name").as_deref(), Some("a"));
//! t.set(meta, "namespace", "default");
//! assert_eq!(t.to_string(), r#"{"kind":"ConfigMap","metadata":{"name":"a","namespace":"default"}}"#);
//! ```
//!
//! # Invariants
//! - Keys are kept unescaped, and strings with only the escapes that JSON requires, so equal strings
//!   have equal bytes. Lone surrogates and invalid UTF-8 become U+FFFD, as in Go.
//! - No object has two fields of one name: the last one wins, the first 100 paths are reported by [`Tree::duplicates`].
//! - `metadata.managedFields[*].fieldsV1` is one node of [`Kind::Raw`]: its text is checked and kept, not taken apart.

mod edit;
mod index;
mod measure;
mod parse;
mod text;
mod write;

pub use edit::New;
pub use parse::{MAX_DEPTH, SyntaxError};
pub use text::{hash, quote};

pub(crate) use index::FieldIndex;
pub(crate) use measure::Measure;
pub(crate) use text::unescape;

use bytes::Bytes;
use std::borrow::Cow;

/// A JSON document. See the [module's page](self).
#[derive(Clone)]
pub struct Tree {
    text: Bytes,
    /// Text added by edits; its addresses follow those of `text`.
    added: Vec<u8>,
    nodes: Vec<Node>,
    duplicates: Vec<String>,
    duplicate_offsets: Vec<u32>,
    source: Source,
}

/// What the parser noticed about the text of a document.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Source {
    /// Writing the tree gives other bytes: the text has white space, needless escapes, invalid
    /// UTF-8 or duplicate keys
    pub(crate) irregular: bool,
    /// Levels of nesting, `fieldsV1` included
    pub(crate) depth: usize,
    /// A number does not fit an `f64`
    pub(crate) number_out_of_range: bool,
}

/// The address of a node in its [`Tree`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct At(u32);

/// What a node is.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `null`
    Null,
    /// `true` or `false`
    Bool,
    /// Any number
    Number,
    /// A string
    String,
    /// An array
    Array,
    /// An object
    Object,
    /// An object that is kept as text (`fieldsV1`): see [`Tree::raw`]
    Raw,
}

const NONE: u32 = u32::MAX;

#[derive(Copy, Clone, Debug)]
struct Node {
    /// Address of the unescaped key.
    key: u32,
    /// Length of the key, and the [`Form`] in the top four bits.
    shape: u32,
    /// [`hash`] of the key.
    hash: u32,
    /// Scalars: address of the text. Containers: the first child or [`NONE`].
    a: u32,
    /// Scalars: length of the text. Containers: the last child or [`NONE`].
    b: u32,
    next: u32,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[repr(u8)]
enum Form {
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

const FORMS: [Form; 9] = [
    Form::Null,
    Form::False,
    Form::True,
    Form::Number,
    Form::Plain,
    Form::Escaped,
    Form::Array,
    Form::Object,
    Form::Raw,
];

impl Node {
    fn new(form: Form, a: u32, b: u32) -> Self {
        Self {
            key: 0,
            shape: (form as u32) << 28,
            hash: 0,
            a,
            b,
            next: NONE,
        }
    }

    fn form(&self) -> Form {
        FORMS[(self.shape >> 28) as usize]
    }

    fn set_form(&mut self, form: Form, a: u32, b: u32) {
        self.shape = self.shape & 0x0fff_ffff | (form as u32) << 28;
        (self.a, self.b) = (a, b);
    }

    fn key_len(&self) -> u32 {
        self.shape & 0x0fff_ffff
    }

    fn is_container(&self) -> bool {
        matches!(self.form(), Form::Array | Form::Object)
    }
}

impl Tree {
    /// Parses one JSON value.
    ///
    /// # Errors
    /// [`SyntaxError`], in the words of Go's `encoding/json`.
    pub fn parse(text: Bytes) -> Result<Self, SyntaxError> {
        parse::document(text, MAX_DEPTH)
    }

    /// Parses a stored object, or a response made of such. Earlier releases stored objects that
    /// are deeper than [`MAX_DEPTH`].
    pub(crate) fn parse_stored(text: Bytes) -> Result<Self, SyntaxError> {
        parse::document(text, parse::MAX_STORED_DEPTH)
    }

    /// What the parser noticed; edits do not change it.
    pub(crate) fn source(&self) -> Source {
        self.source
    }

    /// A new document: `{}`.
    pub fn object() -> Self {
        Self {
            text: Bytes::new(),
            added: Vec::new(),
            nodes: vec![Node::new(Form::Object, NONE, NONE)],
            duplicates: Vec::new(),
            duplicate_offsets: Vec::new(),
            source: Source::default(),
        }
    }

    /// The document of a value that serde can write as JSON.
    ///
    /// # Errors
    /// What the value's `Serialize` says.
    pub fn from_serialize(value: &impl serde::Serialize) -> Result<Self, serde_json::Error> {
        Self::parse(serde_json::to_vec(value)?.into()).map_err(serde::ser::Error::custom)
    }

    /// Reads a node into a type of serde's.
    ///
    /// # Errors
    /// What the type's `Deserialize` says.
    pub fn to<T: serde::de::DeserializeOwned>(&self, at: At) -> Result<T, serde_json::Error> {
        serde_json::from_slice(&self.bytes_at(at))
    }

    /// Paths that were there twice, such as `metadata.labels.a` or `spec.ports[0].port`.
    pub fn duplicates(&self) -> &[String] {
        &self.duplicates
    }

    /// The offset in the text of the second key of each of [`duplicates`](Self::duplicates).
    pub(crate) fn duplicate_offsets(&self) -> &[u32] {
        &self.duplicate_offsets
    }

    /// The whole document.
    pub fn root(&self) -> At {
        At(0)
    }

    /// What `at` is.
    pub fn kind(&self, at: At) -> Kind {
        match self.node(at).form() {
            Form::Null => Kind::Null,
            Form::False | Form::True => Kind::Bool,
            Form::Number => Kind::Number,
            Form::Plain | Form::Escaped => Kind::String,
            Form::Array => Kind::Array,
            Form::Object => Kind::Object,
            Form::Raw => Kind::Raw,
        }
    }

    /// The field called `name`; none if `at` is no object.
    pub fn get(&self, at: At, name: &str) -> Option<At> {
        self.find(at, hash(name.as_bytes()), name.as_bytes())
    }

    /// The field `name` whose [`hash`] is known.
    pub fn get_hashed(&self, at: At, hash: u32, name: &str) -> Option<At> {
        self.find(at, hash, name.as_bytes())
    }

    /// The node that is reached from the root by these fields.
    pub fn path(&self, names: &[&str]) -> Option<At> {
        self.path_from(self.root(), names)
    }

    /// The node that is reached from `at` by these fields.
    pub fn path_from(&self, at: At, names: &[&str]) -> Option<At> {
        names.iter().try_fold(at, |at, name| self.get(at, name))
    }

    /// The first field or item.
    pub fn first(&self, at: At) -> Option<At> {
        let n = self.node(at);
        (n.is_container() && n.a != NONE).then_some(At(n.a))
    }

    /// The field or item after this one. Ask before unlinking `at`.
    pub fn next(&self, at: At) -> Option<At> {
        let next = self.node(at).next;
        (next != NONE).then_some(At(next))
    }

    /// The fields of an object with their names, in order; nothing for other nodes.
    pub fn fields(&self, at: At) -> impl Iterator<Item = (&str, At)> {
        let first = match self.node(at).form() {
            Form::Object => self.first(at),
            _ => None,
        };
        std::iter::successors(first, |at| self.next(*at)).map(|at| (self.key(at), at))
    }

    /// The items of an array, in order; nothing for other nodes.
    pub fn items(&self, at: At) -> impl Iterator<Item = At> {
        let first = match self.node(at).form() {
            Form::Array => self.first(at),
            _ => None,
        };
        std::iter::successors(first, |at| self.next(*at))
    }

    /// The number of fields or items. It counts them.
    pub fn len(&self, at: At) -> usize {
        std::iter::successors(self.first(at), |at| self.next(*at)).count()
    }

    /// Whether `at` has neither field nor item.
    pub fn is_empty(&self, at: At) -> bool {
        self.first(at).is_none()
    }

    /// The name under which `at` is a field; empty for items and the root.
    pub fn key(&self, at: At) -> &str {
        let n = self.node(at);
        as_str(self.span(n.key, n.key_len()))
    }

    /// The [`hash`] of [`key`](Self::key).
    pub fn key_hash(&self, at: At) -> u32 {
        self.node(at).hash
    }

    /// The value of a string.
    pub fn str(&self, at: At) -> Option<Cow<'_, str>> {
        let n = self.node(at);
        match n.form() {
            Form::Plain => Some(Cow::Borrowed(as_str(self.span(n.a, n.b)))),
            Form::Escaped => Some(Cow::Owned(text::unescape(self.span(n.a, n.b)))),
            _ => None,
        }
    }

    /// The value of the string field `name` of `at`.
    pub fn field_str(&self, at: At, name: &str) -> Option<Cow<'_, str>> {
        self.str(self.get(at, name)?)
    }

    /// The string that is reached from `at` by these fields; empty if there is none.
    pub fn text(&self, at: At, names: &[&str]) -> Cow<'_, str> {
        let found = self.path_from(at, names).and_then(|at| self.str(at));
        found.unwrap_or_default()
    }

    /// The value of a number that is written as an integer.
    pub fn i64(&self, at: At) -> Option<i64> {
        self.number(at)?.parse().ok()
    }

    /// The value of a number.
    pub fn f64(&self, at: At) -> Option<f64> {
        self.number(at)?.parse().ok()
    }

    /// A number as it was written.
    pub fn number(&self, at: At) -> Option<&str> {
        let n = self.node(at);
        (n.form() == Form::Number).then(|| as_str(self.span(n.a, n.b)))
    }

    /// The value of `true` or `false`.
    pub fn bool(&self, at: At) -> Option<bool> {
        match self.node(at).form() {
            Form::True => Some(true),
            Form::False => Some(false),
            _ => None,
        }
    }

    /// Whether `at` is `null`.
    pub fn is_null(&self, at: At) -> bool {
        self.node(at).form() == Form::Null
    }

    /// The text of a node of [`Kind::Raw`]: JSON without white space.
    pub fn raw(&self, at: At) -> Option<&[u8]> {
        let n = self.node(at);
        (n.form() == Form::Raw).then(|| self.span(n.a, n.b))
    }

    /// Whether two nodes mean the same: fields in any order, numbers by value, keys of the nodes themselves aside.
    pub fn equal(&self, at: At, other: &Self, there: At) -> bool {
        let (n, m) = (self.node(at), other.node(there));
        match (n.form(), m.form()) {
            (Form::Object, Form::Object) => self.equal_objects(at, other, there),
            (Form::Array, Form::Array) => {
                let (mut a, mut b) = (self.first(at), other.first(there));
                while let (Some(x), Some(y)) = (a, b) {
                    if !self.equal(x, other, y) {
                        return false;
                    }
                    (a, b) = (self.next(x), other.next(y));
                }
                a.is_none() && b.is_none()
            }
            (Form::Number, Form::Number) => {
                self.span(n.a, n.b) == other.span(m.a, m.b)
                    || match (self.i64(at), other.i64(there)) {
                        (Some(a), Some(b)) => a == b,
                        _ => self.f64(at) == other.f64(there),
                    }
            }
            (Form::Plain, Form::Plain)
            | (Form::Escaped, Form::Escaped)
            | (Form::Raw, Form::Raw) => self.span(n.a, n.b) == other.span(m.a, m.b),
            (Form::Raw, Form::Object) | (Form::Object, Form::Raw) => {
                let parsed = |t: &Self, at| Self::parse(t.bytes_at(at).into());
                match (parsed(self, at), parsed(other, there)) {
                    (Ok(a), Ok(b)) => a.equal(a.root(), &b, b.root()),
                    _ => false,
                }
            }
            (a, b) => a == b,
        }
    }

    /// Where a scalar of the parsed text stands in it, without quotes: start and length; (0, 0) if it does not.
    pub(crate) fn place(&self, at: At) -> (u32, u32) {
        let n = self.node(at);
        match n.is_container() || n.a as usize >= self.text.len() {
            true => (0, 0),
            false => (n.a, n.b),
        }
    }

    /// Where the key of a node stands in the parsed text: start and length; (0, 0) if it was written with escapes.
    pub(crate) fn key_place(&self, at: At) -> (u32, u32) {
        let n = self.node(at);
        match n.key as usize >= self.text.len() {
            true => (0, 0),
            false => (n.key, n.key_len()),
        }
    }

    fn equal_objects(&self, at: At, other: &Self, there: At) -> bool {
        let (mut a, mut b, mut ours) = (self.first(at), other.first(there), 0);
        let mut index = None;
        while let Some(x) = a {
            // mostly both sides have one order, and the field is the next one
            let y = match b.filter(|y| self.same_key(x, other, *y)) {
                Some(y) => Some(y),
                None => index
                    .get_or_insert_with(|| FieldIndex::new(other, there))
                    .get(other, self.key(x)),
            };
            match y {
                Some(y) if self.equal(x, other, y) => b = other.next(y),
                _ => return false,
            }
            a = self.next(x);
            ours += 1;
        }
        other.len(there) == ours
    }

    fn same_key(&self, at: At, other: &Self, there: At) -> bool {
        self.key_hash(at) == other.key_hash(there) && self.key(at) == other.key(there)
    }

    fn find(&self, at: At, hash: u32, name: &[u8]) -> Option<At> {
        let n = self.node(at);
        if n.form() != Form::Object {
            return None;
        }
        let mut i = n.a;
        while i != NONE {
            let n = &self.nodes[i as usize];
            if n.hash == hash && self.span(n.key, n.key_len()) == name {
                return Some(At(i));
            }
            i = n.next;
        }
        None
    }

    fn node(&self, at: At) -> &Node {
        &self.nodes[at.0 as usize]
    }

    fn span(&self, start: u32, len: u32) -> &[u8] {
        let (start, len) = (start as usize, len as usize);
        match start.checked_sub(self.text.len()) {
            Some(start) => &self.added[start..start + len],
            None => &self.text[start..start + len],
        }
    }
}

/// Text of a tree is UTF-8 from the parser on; this is checked again because unsafe code is not worth the nanoseconds.
fn as_str(text: &[u8]) -> &str {
    std::str::from_utf8(text).unwrap_or_default()
}

#[cfg(test)]
mod tests;
