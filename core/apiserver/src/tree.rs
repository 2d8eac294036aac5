//! The JSON representation that requests parse, edit and serialize: a flat tree over the source
//! text.
//!
//! A [`Tree`] is one vector of 24-byte nodes over the parsed bytes. A scalar is a span of that
//! text, and edits append their text to the tree's own buffer, so nodes need no allocations. A
//! [`NodeId`] is `Copy` and stays valid until the tree is dropped, even if its node is unlinked.
//!
//! ```
//! use luthier_apiserver::tree::Tree;
//!
//! let mut t = Tree::parse(r#"{"kind":"ConfigMap","metadata":{"name":"a"}}"#.into()).unwrap();
//! let meta = t.get(t.root(), "metadata").unwrap();
//! assert_eq!(t.field_str(meta, "name").as_deref(), Some("a"));
//! t.set(meta, "namespace", "default");
//! let expected = r#"{"kind":"ConfigMap","metadata":{"name":"a","namespace":"default"}}"#;
//! assert_eq!(t.to_string(), expected);
//! ```
//!
//! # Invariants
//! - Keys are kept unescaped, and strings with only the escapes that JSON requires, so equal
//!   strings have equal bytes. Lone surrogates and invalid UTF-8 become U+FFFD, as in Go.
//! - No object has two fields of one name: the last one wins, the first 100 paths are reported by
//!   [`Tree::duplicates`].
//! - `metadata.managedFields[*].fieldsV1` is one node of [`Kind::Raw`]: its text is checked and
//!   kept, not taken apart.

mod cursor;
mod edit;
mod index;
mod measure;
mod parse;
mod text;
mod write;

#[allow(deprecated)]
#[doc(hidden)]
pub use crate::compat::{At, New};
pub use edit::Value;
pub use parse::{MAX_DEPTH, SyntaxError};
pub use text::{hash, quote};

pub(crate) use cursor::Cursor;
pub(crate) use index::FieldIndex;
pub(crate) use measure::Measure;
pub(crate) use text::unescape;

use bytes::Bytes;
use std::borrow::Cow;

/// A JSON document. See the [module documentation](self).
#[derive(Clone)]
pub struct Tree {
    text: Bytes,
    /// Text added by edits. Its offsets follow those of `text`.
    added: Vec<u8>,
    nodes: Vec<Node>,
    duplicates: Vec<String>,
    duplicate_offsets: Vec<u32>,
    source: Source,
}

/// The properties of the source text that the parser recorded.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Source {
    /// Whether serializing the tree gives other bytes, because the text has white space, needless
    /// escapes, invalid UTF-8 or duplicate keys.
    pub(crate) irregular: bool,
    /// Levels of nesting, `fieldsV1` included.
    pub(crate) depth: usize,
    /// Whether a number does not fit an `f64`.
    pub(crate) number_out_of_range: bool,
}

/// The index of a node in its [`Tree`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(u32);

/// The JSON type of a node.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `null`
    Null,
    /// `true` or `false`.
    Bool,
    /// Any number.
    Number,
    /// A string.
    String,
    /// An array.
    Array,
    /// An object.
    Object,
    /// An object that is kept as text (`fieldsV1`): see [`Tree::raw`].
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
    /// [`SyntaxError`], with the message of Go's `encoding/json`.
    pub fn parse(text: Bytes) -> Result<Self, SyntaxError> {
        parse::document(text, MAX_DEPTH)
    }

    /// Parses a stored object, or a response made of such. Earlier releases stored objects that
    /// are deeper than [`MAX_DEPTH`].
    pub(crate) fn parse_stored(text: Bytes) -> Result<Self, SyntaxError> {
        parse::document(text, parse::MAX_STORED_DEPTH)
    }

    /// Returns the properties of the source text. Edits do not change them.
    pub(crate) fn source(&self) -> Source {
        self.source
    }

    /// Creates the empty object `{}`.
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

    /// Serializes a value into a new document.
    ///
    /// # Errors
    /// The error of the value's `Serialize` implementation.
    pub fn from_serialize(value: &impl serde::Serialize) -> Result<Self, serde_json::Error> {
        Self::parse(serde_json::to_vec(value)?.into()).map_err(serde::ser::Error::custom)
    }

    /// Deserializes a node into `T`.
    ///
    /// # Errors
    /// The error of `T`'s `Deserialize` implementation.
    pub fn to<T: serde::de::DeserializeOwned>(&self, at: NodeId) -> Result<T, serde_json::Error> {
        serde_json::from_slice(&self.bytes_at(at))
    }

    /// Returns the paths of duplicate fields, such as `metadata.labels.a` or `spec.ports[0].port`.
    pub fn duplicates(&self) -> &[String] {
        &self.duplicates
    }

    /// Returns the offset in the text of the second key of each of
    /// [`duplicates`](Self::duplicates).
    pub(crate) fn duplicate_offsets(&self) -> &[u32] {
        &self.duplicate_offsets
    }

    /// Returns the root node.
    pub fn root(&self) -> NodeId {
        NodeId(0)
    }

    /// Returns the JSON type of `at`.
    pub fn kind(&self, at: NodeId) -> Kind {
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

    /// Returns the field `name`, or `None` if it is missing or `at` is not an object.
    pub fn get(&self, at: NodeId, name: &str) -> Option<NodeId> {
        self.find(at, hash(name.as_bytes()), name.as_bytes())
    }

    /// Returns the field `name` whose [`hash`] is known.
    pub fn get_hashed(&self, at: NodeId, hash: u32, name: &str) -> Option<NodeId> {
        self.find(at, hash, name.as_bytes())
    }

    /// Returns the node that is reached from the root by these fields.
    pub fn path(&self, names: &[&str]) -> Option<NodeId> {
        self.path_from(self.root(), names)
    }

    /// Returns the node that is reached from `at` by these fields.
    pub fn path_from(&self, at: NodeId, names: &[&str]) -> Option<NodeId> {
        names.iter().try_fold(at, |at, name| self.get(at, name))
    }

    /// Returns the first field or item.
    pub fn first(&self, at: NodeId) -> Option<NodeId> {
        let n = self.node(at);
        (n.is_container() && n.a != NONE).then_some(NodeId(n.a))
    }

    /// Returns the next sibling of `at`. Call this before unlinking `at`.
    pub fn next(&self, at: NodeId) -> Option<NodeId> {
        let next = self.node(at).next;
        (next != NONE).then_some(NodeId(next))
    }

    /// Returns the fields of an object with their names, in order; nothing for other nodes.
    pub fn fields(&self, at: NodeId) -> impl Iterator<Item = (&str, NodeId)> {
        let first = match self.node(at).form() {
            Form::Object => self.first(at),
            _ => None,
        };
        std::iter::successors(first, |at| self.next(*at)).map(|at| (self.key(at), at))
    }

    /// Returns the items of an array, in order; nothing for other nodes.
    pub fn items(&self, at: NodeId) -> impl Iterator<Item = NodeId> {
        let first = match self.node(at).form() {
            Form::Array => self.first(at),
            _ => None,
        };
        std::iter::successors(first, |at| self.next(*at))
    }

    /// Counts the fields or items, in linear time.
    pub fn len(&self, at: NodeId) -> usize {
        std::iter::successors(self.first(at), |at| self.next(*at)).count()
    }

    /// Returns whether `at` has neither field nor item.
    pub fn is_empty(&self, at: NodeId) -> bool {
        self.first(at).is_none()
    }

    /// Returns the name under which `at` is a field; empty for items and the root.
    pub fn key(&self, at: NodeId) -> &str {
        let n = self.node(at);
        as_str(self.span(n.key, n.key_len()))
    }

    /// Returns the [`hash`] of [`key`](Self::key).
    pub fn key_hash(&self, at: NodeId) -> u32 {
        self.node(at).hash
    }

    /// Returns the value of a string.
    pub fn str(&self, at: NodeId) -> Option<Cow<'_, str>> {
        let n = self.node(at);
        match n.form() {
            Form::Plain => Some(Cow::Borrowed(as_str(self.span(n.a, n.b)))),
            Form::Escaped => Some(Cow::Owned(text::unescape(self.span(n.a, n.b)))),
            _ => None,
        }
    }

    /// Returns the value of the string field `name` of `at`.
    pub fn field_str(&self, at: NodeId, name: &str) -> Option<Cow<'_, str>> {
        self.str(self.get(at, name)?)
    }

    /// Returns the string that is reached from `at` by these fields; empty if there is none.
    pub fn text(&self, at: NodeId, names: &[&str]) -> Cow<'_, str> {
        let found = self.path_from(at, names).and_then(|at| self.str(at));
        found.unwrap_or_default()
    }

    /// Returns the value of a number that is written as an integer.
    pub fn i64(&self, at: NodeId) -> Option<i64> {
        self.number(at)?.parse().ok()
    }

    /// Returns the value of a number.
    pub fn f64(&self, at: NodeId) -> Option<f64> {
        self.number(at)?.parse().ok()
    }

    /// Returns a number as it was written.
    pub fn number(&self, at: NodeId) -> Option<&str> {
        let n = self.node(at);
        (n.form() == Form::Number).then(|| as_str(self.span(n.a, n.b)))
    }

    /// Returns the value of `true` or `false`.
    pub fn bool(&self, at: NodeId) -> Option<bool> {
        match self.node(at).form() {
            Form::True => Some(true),
            Form::False => Some(false),
            _ => None,
        }
    }

    /// Returns whether `at` is `null`.
    pub fn is_null(&self, at: NodeId) -> bool {
        self.node(at).form() == Form::Null
    }

    /// Returns the text of a node of [`Kind::Raw`]: JSON without white space.
    pub fn raw(&self, at: NodeId) -> Option<&[u8]> {
        let n = self.node(at);
        (n.form() == Form::Raw).then(|| self.span(n.a, n.b))
    }

    /// Returns whether two nodes are equal as JSON values. Field order and the two nodes' own keys
    /// are ignored, and numbers are compared by value.
    pub fn equal(&self, at: NodeId, other: &Self, there: NodeId) -> bool {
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

    /// Returns the offset and length of a scalar in the parsed text, without quotes, or (0, 0) if
    /// it is not from that text.
    pub(crate) fn place(&self, at: NodeId) -> (u32, u32) {
        let n = self.node(at);
        match n.is_container() || n.a as usize >= self.text.len() {
            true => (0, 0),
            false => (n.a, n.b),
        }
    }

    /// Returns the offset and length of a node's key in the parsed text, or (0, 0) if the key has
    /// escapes.
    pub(crate) fn key_place(&self, at: NodeId) -> (u32, u32) {
        let n = self.node(at);
        match n.key as usize >= self.text.len() {
            true => (0, 0),
            false => (n.key, n.key_len()),
        }
    }

    fn equal_objects(&self, at: NodeId, other: &Self, there: NodeId) -> bool {
        let (mut a, mut b, mut ours) = (self.first(at), other.first(there), 0);
        let mut index = None;
        while let Some(x) = a {
            // Mostly both sides have one order, and the field is the next one.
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

    fn same_key(&self, at: NodeId, other: &Self, there: NodeId) -> bool {
        self.key_hash(at) == other.key_hash(there) && self.key(at) == other.key(there)
    }

    fn find(&self, at: NodeId, hash: u32, name: &[u8]) -> Option<NodeId> {
        let n = self.node(at);
        if n.form() != Form::Object {
            return None;
        }
        let mut i = n.a;
        while i != NONE {
            let n = &self.nodes[i as usize];
            if n.hash == hash && self.span(n.key, n.key_len()) == name {
                return Some(NodeId(i));
            }
            i = n.next;
        }
        None
    }

    fn node(&self, at: NodeId) -> &Node {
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

/// Converts text of a tree, which the parser has checked to be UTF-8. It is checked again to avoid
/// unsafe code.
fn as_str(text: &[u8]) -> &str {
    std::str::from_utf8(text).unwrap_or_default()
}

#[cfg(test)]
mod tests;
