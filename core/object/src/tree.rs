//! The JSON representation that requests parse, edit and serialize: a flat tree over the source
//! text.
//!
//! A [`Tree`] is one vector of 40-byte nodes over the parsed bytes. A scalar is a span of that
//! text, and edits append their text to the tree's own buffer, so nodes need no allocations. A
//! [`NodeId`] is `Copy` and stays valid until the tree is dropped, even if its node is unlinked.
//!
//! ```
//! use luthier_object::tree::Tree;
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
//! - An object or array that was parsed from compact JSON keeps that text until something in it is
//!   edited. Until then, writing it copies bytes, and comparing it with its like compares bytes.

mod compact;
mod cursor;
mod edit;
mod equal;
mod index;
mod measure;
mod node;
mod parse;
#[doc(hidden)]
pub mod scan;
mod text;
mod write;

pub use edit::Value;
pub use parse::{MAX_DEPTH, SyntaxError};
pub use text::{hash, quote};

pub(crate) use cursor::Cursor;
#[doc(hidden)]
pub use index::FieldIndex;
pub(crate) use measure::Measure;
pub(crate) use node::Pass;
#[doc(hidden)]
pub use text::unescape;
pub(crate) use text::{escape_into, float_text};

use bytes::Bytes;
use node::{Children, Form, Key, NONE, Node};
use std::{borrow::Cow, sync::Arc};

/// A JSON document. See the [module documentation](self).
pub struct Tree {
    text: Arc<str>,
    /// Text added by edits. Its offsets follow those of `text`.
    added: String,
    nodes: Vec<Node>,
    duplicates: Vec<String>,
    duplicate_offsets: Vec<u32>,
    source: Source,
    /// Pairs of a field that a duplicate has replaced, and that duplicate.
    shadowed: Vec<(NodeId, NodeId)>,
    /// Whether a number that no `f64` holds was ever parsed or copied into the tree.
    had_wide_number: bool,
    edits: u64,
    /// A container that, like all above it, has neither text nor passes; or [`NONE`].
    invalidated: u32,
}

/// The properties of the source text that the parser recorded.
#[derive(Copy, Clone, Debug, Default)]
#[doc(hidden)]
pub struct Source {
    /// Whether serializing the tree gives other bytes, because the text has white space, needless
    /// escapes, invalid UTF-8 or duplicate keys.
    #[doc(hidden)]
    pub irregular: bool,
    /// Levels of nesting, `fieldsV1` included.
    #[doc(hidden)]
    pub depth: usize,
    /// Whether a number does not fit an `f64`.
    #[doc(hidden)]
    pub number_out_of_range: bool,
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

impl Clone for Tree {
    /// Shares the parsed text, and leaves room for the edits that usually follow.
    fn clone(&self) -> Self {
        let mut nodes = Vec::with_capacity(self.nodes.len() + 48);
        nodes.extend_from_slice(&self.nodes);
        Self {
            text: self.text.clone(),
            added: self.added.clone(),
            nodes,
            duplicates: self.duplicates.clone(),
            duplicate_offsets: self.duplicate_offsets.clone(),
            shadowed: self.shadowed.clone(),
            ..*self
        }
    }
}

impl Tree {
    /// Parses one JSON value.
    ///
    /// # Errors
    /// [`SyntaxError`], with the message of Go's `encoding/json`.
    pub fn parse(text: Bytes) -> Result<Self, SyntaxError> {
        parse::document(&text, MAX_DEPTH)
    }

    /// Parses a stored object, or a response made of such. Earlier releases stored objects that
    /// are deeper than [`MAX_DEPTH`].
    #[doc(hidden)]
    pub fn parse_stored(text: Bytes) -> Result<Self, SyntaxError> {
        parse::document(&text, parse::MAX_STORED_DEPTH)
    }

    /// Parses a normalized object as a tree has written it, without reading its `fieldsV1`.
    #[doc(hidden)]
    pub fn parse_canonical(text: &[u8]) -> Result<Self, SyntaxError> {
        if let Ok(text) = str::from_utf8(text) {
            let mut tree = Self::over(text);
            if compact::parse(&mut tree, text, 0, compact::Mode::Canonical).is_some() {
                return Ok(tree);
            }
        }
        parse::document(text, parse::MAX_STORED_DEPTH)
    }

    /// Returns the properties of the source text. Edits do not change them.
    #[doc(hidden)]
    pub fn source(&self) -> Source {
        self.source
    }

    /// Creates the empty object `{}`.
    pub fn object() -> Self {
        let mut tree = Self::over("");
        tree.add(Node::new(Form::Object, 0, 0));
        tree
    }

    /// Creates a tree without nodes.
    fn over(text: &str) -> Self {
        Self {
            text: text.into(),
            added: String::new(),
            nodes: Vec::with_capacity((text.len() / 8).min(256).max(text.len() / 32) + 8),
            duplicates: Vec::new(),
            duplicate_offsets: Vec::new(),
            source: Source::default(),
            shadowed: Vec::new(),
            had_wide_number: false,
            edits: 0,
            invalidated: NONE,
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

    /// Returns a number that rises with every change of the tree.
    pub fn edits(&self) -> u64 {
        self.edits
    }

    /// Returns the root node.
    pub fn root(&self) -> NodeId {
        NodeId(0)
    }

    /// Returns the JSON type of `at`.
    pub fn kind(&self, at: NodeId) -> Kind {
        match self.node(at).form {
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
        let first = self.node(at).first;
        (first != NONE).then_some(NodeId(first))
    }

    /// Returns the next sibling of `at`. Call this before unlinking `at`.
    pub fn next(&self, at: NodeId) -> Option<NodeId> {
        let next = self.node(at).next;
        (next != NONE).then_some(NodeId(next))
    }

    /// Returns the fields of an object with their names, in order; nothing for other nodes.
    pub fn fields(&self, at: NodeId) -> impl Iterator<Item = (&str, NodeId)> {
        self.members(at).map(|at| (self.key(at), at))
    }

    /// Returns the fields of an object without their names.
    pub(crate) fn members(&self, at: NodeId) -> impl Iterator<Item = NodeId> {
        Children::of(self, at, Form::Object)
    }

    /// Returns the items of an array, in order; nothing for other nodes.
    pub fn items(&self, at: NodeId) -> impl Iterator<Item = NodeId> {
        Children::of(self, at, Form::Array)
    }

    /// Counts the fields or items, in linear time.
    pub fn len(&self, at: NodeId) -> usize {
        Children::of(self, at, self.node(at).form).count()
    }

    /// Returns whether `at` has neither field nor item.
    pub fn is_empty(&self, at: NodeId) -> bool {
        self.first(at).is_none()
    }

    /// Returns the name under which `at` is a field; empty for items and the root.
    pub fn key(&self, at: NodeId) -> &str {
        let n = self.node(at);
        self.span_str(n.key, n.key_len)
    }

    /// Returns the [`hash`] of [`key`](Self::key).
    pub fn key_hash(&self, at: NodeId) -> u32 {
        self.node(at).hash
    }

    /// Returns the value of a string.
    pub fn str(&self, at: NodeId) -> Option<Cow<'_, str>> {
        let n = self.node(at);
        match n.form {
            Form::Plain => Some(Cow::Borrowed(self.span_str(n.start, n.len))),
            Form::Escaped => Some(Cow::Owned(text::unescape(self.span(n.start, n.len)))),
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
        (n.form == Form::Number).then(|| self.span_str(n.start, n.len))
    }

    /// Returns the value of `true` or `false`.
    pub fn bool(&self, at: NodeId) -> Option<bool> {
        match self.node(at).form {
            Form::True => Some(true),
            Form::False => Some(false),
            _ => None,
        }
    }

    /// Returns whether `at` is `null`.
    pub fn is_null(&self, at: NodeId) -> bool {
        self.node(at).form == Form::Null
    }

    /// Returns the text of a node of [`Kind::Raw`]: JSON without white space.
    pub fn raw(&self, at: NodeId) -> Option<&[u8]> {
        let n = self.node(at);
        (n.form == Form::Raw).then(|| self.span(n.start, n.len))
    }

    /// Returns [`raw`](Self::raw) as a string.
    pub(crate) fn raw_str(&self, at: NodeId) -> Option<&str> {
        let n = self.node(at);
        (n.form == Form::Raw).then(|| self.span_str(n.start, n.len))
    }

    /// Returns the bytes of [`key`](Self::key).
    #[inline]
    pub(crate) fn key_bytes(&self, at: NodeId) -> &[u8] {
        let n = self.node(at);
        self.span(n.key, n.key_len)
    }

    /// Returns whether a value is `null`, `false`, zero or empty.
    pub(crate) fn is_zero(&self, at: NodeId) -> bool {
        let n = self.node(at);
        match n.form {
            Form::Null | Form::False => true,
            Form::True | Form::Raw | Form::Escaped => false,
            Form::Number => self.span(n.start, 1) <= &b"0"[..] && self.f64(at) == Some(0.0),
            Form::Plain => n.len == 0,
            Form::Array | Form::Object => n.first == NONE,
        }
    }

    /// Returns the offset and length of a node's key in the parsed text, or (0, 0) if the key has
    /// escapes.
    pub(crate) fn key_place(&self, at: NodeId) -> (u32, u32) {
        let n = self.node(at);
        if n.key as usize >= self.text.len() {
            (0, 0)
        } else {
            (n.key, n.key_len)
        }
    }

    fn find(&self, at: NodeId, hash: u32, name: &[u8]) -> Option<NodeId> {
        let n = self.node(at);
        if n.form != Form::Object {
            return None;
        }
        let mut i = n.first;
        while i != NONE {
            let n = &self.nodes[i as usize];
            if n.hash == hash && scan::is_same(self.span(n.key, n.key_len), name) {
                return Some(NodeId(i));
            }
            i = n.next;
        }
        None
    }

    #[inline]
    fn node(&self, at: NodeId) -> &Node {
        &self.nodes[at.0 as usize]
    }

    #[inline]
    fn locate(&self, start: u32) -> (&str, usize) {
        match (start as usize).checked_sub(self.text.len()) {
            Some(start) => (&self.added, start),
            None => (&self.text, start as usize),
        }
    }

    #[inline]
    fn span(&self, start: u32, len: u32) -> &[u8] {
        let (text, start) = self.locate(start);
        &text.as_bytes()[start..start + len as usize]
    }

    #[inline]
    fn span_str(&self, start: u32, len: u32) -> &str {
        let (text, start) = self.locate(start);
        &text[start..start + len as usize]
    }
}

#[cfg(test)]
mod fast_path_tests;
#[cfg(test)]
pub(crate) mod tests;
