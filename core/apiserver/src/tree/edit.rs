//! Edits of a tree. They relink nodes and append text; replaced data stays in memory until the tree
//! is dropped.

use super::{Form, NONE, Node, NodeId, SyntaxError, Tree, hash, parse, text};

/// A value to insert into a [`Tree`], usually converted from a Rust value by `into()`.
///
/// ```
/// use luthier_apiserver::tree::{Tree, Value};
///
/// let mut tree = Tree::object();
/// let items = tree.set(tree.root(), "items", Value::Array);
/// tree.push(items, "a");
/// assert_eq!(tree.to_string(), r#"{"items":["a"]}"#);
/// ```
#[derive(Copy, Clone, Debug, PartialEq)]
pub enum Value<'a> {
    /// `null`
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// An integer.
    Int(i64),
    /// A floating-point number. NaN and the infinities become `null`.
    Float(f64),
    /// A string.
    Str(&'a str),
    /// `[]`
    Array,
    /// `{}`
    Object,
}

macro_rules! from {
    ($($t:ty => |$v:ident| $e:expr),*) => { $(
        impl<'a> From<$t> for Value<'a> { fn from($v: $t) -> Self { $e } }
    )* };
}
from!(bool => |v| Value::Bool(v), i64 => |v| Value::Int(v), i32 => |v| Value::Int(v.into()), u32 => |v| Value::Int(v.into()),
    f64 => |v| Value::Float(v), &'a str => |v| Value::Str(v), &'a String => |v| Value::Str(v), () => |_v| Value::Null);

impl Tree {
    /// Sets a field of an object and returns its node. An existing field keeps its position; a new
    /// one is appended.
    ///
    /// # Panics
    /// If `at` is not an object.
    pub fn set<'v>(&mut self, at: NodeId, name: &str, value: impl Into<Value<'v>>) -> NodeId {
        let child = self.field(at, name);
        self.replace(child, value);
        child
    }

    /// Returns the object under `name`, creating it if the field is missing or has another type.
    ///
    /// # Panics
    /// If `at` is not an object.
    pub fn object_at(&mut self, at: NodeId, name: &str) -> NodeId {
        match self.get(at, name) {
            Some(child) if self.node(child).form() == Form::Object => child,
            _ => self.set(at, name, Value::Object),
        }
    }

    /// Returns the array under `name`, creating it if the field is missing or has another type.
    ///
    /// # Panics
    /// If `at` is not an object.
    pub fn array_at(&mut self, at: NodeId, name: &str) -> NodeId {
        match self.get(at, name) {
            Some(child) if self.node(child).form() == Form::Array => child,
            _ => self.set(at, name, Value::Array),
        }
    }

    /// Sets a field to a copy of a node of another tree. Returns the copy.
    ///
    /// # Panics
    /// If `at` is not an object.
    pub fn graft(&mut self, at: NodeId, name: &str, other: &Self, there: NodeId) -> NodeId {
        let child = self.field(at, name);
        self.replace_with(child, other, there);
        child
    }

    /// Sets a field to the parsed `json` and returns its node.
    ///
    /// # Errors
    /// If `json` is not JSON; then the field is `null`.
    ///
    /// # Panics
    /// If `at` is not an object.
    pub fn set_json(&mut self, at: NodeId, name: &str, json: &[u8]) -> Result<NodeId, SyntaxError> {
        let child = self.set(at, name, ());
        self.replace_json(child, json)?;
        Ok(child)
    }

    /// Replaces a node's value. The node keeps its position and key.
    pub fn replace<'v>(&mut self, at: NodeId, value: impl Into<Value<'v>>) {
        let (form, a, b) = match value.into() {
            Value::Null => (Form::Null, 0, 0),
            Value::Bool(false) => (Form::False, 0, 0),
            Value::Bool(true) => (Form::True, 0, 0),
            Value::Int(n) => self.append(Form::Number, n.to_string().as_bytes()),
            Value::Float(n) => match serde_json::to_vec(&n) {
                Ok(t) if n.is_finite() => self.append(Form::Number, &t),
                _ => (Form::Null, 0, 0),
            },
            Value::Str(s) if text::is_plain(s) => self.append(Form::Plain, s.as_bytes()),
            Value::Str(s) => {
                let mut t = Vec::with_capacity(s.len() + 8);
                text::escape(s, &mut t);
                self.append(Form::Escaped, &t)
            }
            Value::Array => (Form::Array, NONE, NONE),
            Value::Object => (Form::Object, NONE, NONE),
        };
        self.nodes[at.0 as usize].set_form(form, a, b);
    }

    /// Replaces a node's value with a copy of a node of another tree.
    pub fn replace_with(&mut self, at: NodeId, other: &Self, there: NodeId) {
        let copy = self.copy(other, there);
        self.take_value(at, copy);
    }

    /// Replaces a node's value with the parsed `json`.
    ///
    /// # Errors
    /// If it is not JSON; then nothing changes.
    pub fn replace_json(&mut self, at: NodeId, json: &[u8]) -> Result<(), SyntaxError> {
        let node = parse::fragment(self, json)?;
        self.take_value(at, node);
        Ok(())
    }

    /// Moves the value of `from` to `at`. `from` is to be unlinked or removed after that.
    pub fn take_value(&mut self, at: NodeId, from: NodeId) {
        let n = *self.node(from);
        self.nodes[at.0 as usize].set_form(n.form(), n.a, n.b);
    }

    /// Appends an item to an array. Returns its node.
    pub fn push<'v>(&mut self, at: NodeId, value: impl Into<Value<'v>>) -> NodeId {
        let child = self.add(Node::new(Form::Null, 0, 0));
        self.replace(child, value);
        self.link_last(at, child);
        child
    }

    /// Appends a copy of a node of another tree to an array. Returns the copy.
    pub fn push_copy(&mut self, at: NodeId, other: &Self, there: NodeId) -> NodeId {
        let child = self.copy(other, there);
        self.link_last(at, child);
        child
    }

    /// Inserts an item before `index`, or at the end if the array is shorter. Returns its node.
    pub fn insert_at<'v>(
        &mut self,
        at: NodeId,
        index: usize,
        value: impl Into<Value<'v>>,
    ) -> NodeId {
        let child = self.insert_item(self.seek_item(at, index));
        self.replace(child, value);
        child
    }

    /// Renames a field, replacing any field that already has the new name.
    pub fn rename(&mut self, at: NodeId, name: &str, to: &str) {
        let Some(child) = self.get(at, name) else {
            return;
        };
        if name != to {
            self.remove(at, to);
        }
        let mut node = *self.node(child);
        self.name(&mut node, to);
        self.nodes[child.0 as usize] = node;
    }

    /// Removes a field. Returns the unlinked node if it was there.
    pub fn remove(&mut self, at: NodeId, name: &str) -> Option<NodeId> {
        let child = self.get(at, name)?;
        self.unlink(at, child);
        Some(child)
    }

    /// Removes a field or item from its parent.
    pub fn unlink(&mut self, parent: NodeId, child: NodeId) {
        let mut before = None;
        let mut here = self.first(parent);
        while let Some(c) = here {
            let next = self.next(c);
            if c == child {
                let after = next.map_or(NONE, |n| n.0);
                match before {
                    None => self.nodes[parent.0 as usize].a = after,
                    Some(NodeId(b)) => self.nodes[b as usize].next = after,
                }
                if next.is_none() {
                    self.nodes[parent.0 as usize].b = before.map_or(NONE, |b: NodeId| b.0);
                }
                self.nodes[child.0 as usize].next = NONE;
                return;
            }
            before = Some(c);
            here = next;
        }
    }

    /// Removes all fields or items.
    pub fn clear(&mut self, at: NodeId) {
        if self.node(at).is_container() {
            let n = &mut self.nodes[at.0 as usize];
            (n.a, n.b) = (NONE, NONE);
        }
    }

    /// Keeps the fields or items for which `keep` holds.
    pub fn retain(&mut self, at: NodeId, mut keep: impl FnMut(&Self, NodeId) -> bool) {
        let (mut last, mut here) = (NONE, self.first(at));
        while let Some(c) = here {
            here = self.next(c);
            if !keep(self, c) {
                continue;
            }
            self.link_after(at, last, c);
            last = c.0;
        }
        if self.node(at).is_container() {
            if last == NONE {
                self.clear(at);
            } else {
                self.nodes[last as usize].next = NONE;
                self.nodes[at.0 as usize].b = last;
            }
        }
    }

    /// Sets the children of an array or object to `order`. Each must be its child already, or
    /// unlinked. Children that are omitted are removed.
    pub fn reorder(&mut self, at: NodeId, order: &[NodeId]) {
        self.clear(at);
        for child in order {
            self.nodes[child.0 as usize].next = NONE;
            self.link_last(at, *child);
        }
    }

    /// Gives a node the value of a number in JSON's syntax.
    pub(super) fn set_number(&mut self, at: NodeId, text: &str) {
        let (form, a, b) = self.append(Form::Number, text.as_bytes());
        self.nodes[at.0 as usize].set_form(form, a, b);
    }

    fn field(&mut self, at: NodeId, name: &str) -> NodeId {
        let found = self.get(at, name);
        found.unwrap_or_else(|| self.append_field(at, name))
    }

    /// Appends a field with the value `null`. The object must not have one of that name.
    pub(crate) fn append_field(&mut self, at: NodeId, name: &str) -> NodeId {
        assert_eq!(
            self.node(at).form(),
            Form::Object,
            "only objects have fields"
        );
        let mut node = Node::new(Form::Null, 0, 0);
        self.name(&mut node, name);
        let child = self.add(node);
        self.link_last(at, child);
        child
    }

    fn name(&mut self, node: &mut Node, name: &str) {
        let (_, key, len) = self.append(Form::Plain, name.as_bytes());
        node.key = key;
        node.shape = node.shape & 0xf000_0000 | len;
        node.hash = hash(name.as_bytes());
    }

    pub(super) fn append(&mut self, form: Form, text: &[u8]) -> (Form, u32, u32) {
        let start = self.text.len() + self.added.len();
        self.added.extend_from_slice(text);
        (form, start as u32, text.len() as u32)
    }

    pub(super) fn add(&mut self, node: Node) -> NodeId {
        self.nodes.push(node);
        NodeId(self.nodes.len() as u32 - 1)
    }

    /// Returns an unlinked copy of `there`, including its key.
    fn copy(&mut self, other: &Self, there: NodeId) -> NodeId {
        let n = *other.node(there);
        let mut copy = Node::new(n.form(), NONE, NONE);
        if n.key_len() > 0 || n.hash != 0 {
            self.name(&mut copy, other.key(there));
        }
        if !n.is_container() {
            (_, copy.a, copy.b) = self.append(n.form(), other.span(n.a, n.b));
        }
        let copy = self.add(copy);
        if n.is_container() {
            let (mut last, mut child) = (NONE, other.first(there));
            while let Some(c) = child {
                let new = self.copy(other, c);
                self.link_after(copy, last, new);
                self.nodes[copy.0 as usize].b = new.0;
                last = new.0;
                child = other.next(c);
            }
        }
        copy
    }

    fn link_last(&mut self, at: NodeId, child: NodeId) {
        debug_assert!(
            self.node(at).is_container(),
            "only containers have children"
        );
        let last = self.node(at).b;
        self.link_after(at, last, child);
        self.nodes[at.0 as usize].b = child.0;
    }

    pub(super) fn link_after(&mut self, at: NodeId, before: u32, child: NodeId) {
        match before {
            NONE => self.nodes[at.0 as usize].a = child.0,
            before => self.nodes[before as usize].next = child.0,
        }
    }
}
