//! Edits of a tree. They relink nodes and append text; replaced data stays in memory until the tree
//! is dropped. Setting a scalar to the value that it has is not an edit.

use super::{
    FieldIndex, Form, Key, NONE, Node, NodeId, SyntaxError, Tree, compact::Mode, hash, measure,
    parse, text,
};

/// A value to insert into a [`Tree`], usually converted from a Rust value by `into()`.
///
/// ```
/// use luthier_object::tree::{Tree, Value};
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
        self.assign(child, value.into());
        child
    }

    /// Returns the object under `name`, creating it if the field is missing or has another type.
    ///
    /// # Panics
    /// If `at` is not an object.
    pub fn object_at(&mut self, at: NodeId, name: &str) -> NodeId {
        match self.get(at, name) {
            Some(child) if self.node(child).form == Form::Object => child,
            _ => self.set(at, name, Value::Object),
        }
    }

    /// Returns the array under `name`, creating it if the field is missing or has another type.
    ///
    /// # Panics
    /// If `at` is not an object.
    pub fn array_at(&mut self, at: NodeId, name: &str) -> NodeId {
        match self.get(at, name) {
            Some(child) if self.node(child).form == Form::Array => child,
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
        self.assign(at, value.into());
    }

    fn assign(&mut self, at: NodeId, value: Value<'_>) {
        let added = self.added.len();
        let new = match value {
            Value::Bool(false) => Node::new(Form::False, 0, 0),
            Value::Bool(true) => Node::new(Form::True, 0, 0),
            Value::Int(n) => self.new_text(Form::Number, &n.to_string()),
            Value::Float(n) if n.is_finite() => {
                let text = serde_json::Value::from(n).to_string();
                self.had_wide_number |= !measure::is_in_range(text.as_bytes());
                self.new_text(Form::Number, &text)
            }
            Value::Null | Value::Float(_) => Node::new(Form::Null, 0, 0),
            Value::Str(s) => self.new_string(s),
            Value::Array => Node::new(Form::Array, 0, 0),
            Value::Object => Node::new(Form::Object, 0, 0),
        };
        let old = self.node(at);
        let is_same = (old.form, old.first) == (new.form, NONE)
            && (old.is_container()
                || self.span(old.start, old.len) == self.span(new.start, new.len));
        if is_same {
            self.added.truncate(added);
        } else {
            self.set_value(at, new);
        }
    }

    /// Replaces a node's value with a copy of a node of another tree.
    pub fn replace_with(&mut self, at: NodeId, other: &Self, there: NodeId) {
        if !self.has_same_text(at, other, there) {
            let copy = self.copy(other, there, at.0, Copied::default());
            self.set_value(at, copy);
        }
    }

    /// Replaces a node's value with the parsed `json`.
    ///
    /// # Errors
    /// If it is not JSON; then nothing changes.
    pub fn replace_json(&mut self, at: NodeId, json: &[u8]) -> Result<(), SyntaxError> {
        self.replace_parsed(at, &text::to_utf8(json), Mode::Fragment)
    }

    /// Sorts the fields of each object in a node by their names. If any of them moves, the node's
    /// descendants get new IDs.
    ///
    /// # Errors
    /// If edits have nested the node too deeply; then nothing changes.
    #[doc(hidden)]
    pub fn sort_fields(&mut self, at: NodeId) -> Result<(), SyntaxError> {
        if self.is_sorted(at) {
            return Ok(());
        }
        let mut json = String::new();
        self.push_sorted(at, &mut json);
        self.replace_parsed(at, &json, Mode::Fragment)
    }

    fn is_sorted(&self, at: NodeId) -> bool {
        self.fields(at).map(|(name, _)| name).is_sorted()
            && self
                .members(at)
                .chain(self.items(at))
                .all(|it| self.is_sorted(it))
    }

    /// Runs [`set_json`](Self::set_json) on a string.
    pub(crate) fn set_text(
        &mut self,
        at: NodeId,
        name: &str,
        json: &str,
    ) -> Result<(), SyntaxError> {
        let child = self.field(at, name);
        self.replace_parsed(child, json, Mode::Fragment)
    }

    /// Sets `managedFields` to a list of entries that this crate has written.
    pub(crate) fn set_entries(&mut self, metadata: NodeId, json: &str) -> Result<(), SyntaxError> {
        let child = self.field(metadata, "managedFields");
        self.replace_parsed(child, json, Mode::Entries)
    }

    fn replace_parsed(&mut self, at: NodeId, json: &str, mode: Mode) -> Result<(), SyntaxError> {
        let node = parse::fragment(self, json, mode)?;
        if !self.has_same_text(at, self, node) {
            self.take_value(at, node);
        }
        Ok(())
    }

    /// Moves the value of `from` to `at`. `from` is to be unlinked or removed after that.
    pub fn take_value(&mut self, at: NodeId, from: NodeId) {
        let value = *self.node(from);
        let mut child = value.first;
        while let Some(node) = self.nodes.get_mut(child as usize) {
            (node.parent, child) = (at.0, node.next);
        }
        self.set_value(at, value);
    }

    /// Appends an item to an array. Returns its node.
    pub fn push<'v>(&mut self, at: NodeId, value: impl Into<Value<'v>>) -> NodeId {
        let child = self.add_last(at, Key::default());
        self.assign(child, value.into());
        child
    }

    /// Appends a copy of a node of another tree to an array. Returns the copy.
    pub fn push_copy(&mut self, at: NodeId, other: &Self, there: NodeId) -> NodeId {
        // In an object, the copy keeps its name.
        let child = match self.node(at).form {
            Form::Object => self.field(at, other.key(there)),
            _ => self.add_last(at, Key::default()),
        };
        self.replace_with(child, other, there);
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
        let key = self.new_key(to);
        self.nodes[child.0 as usize] = self.node(child).with_key(key);
        self.touch(at.0);
    }

    /// Removes a field. Returns the unlinked node if it was there.
    pub fn remove(&mut self, at: NodeId, name: &str) -> Option<NodeId> {
        let child = self.get(at, name)?;
        self.unlink(at, child);
        Some(child)
    }

    /// Removes a field or item from its parent.
    pub fn unlink(&mut self, parent: NodeId, child: NodeId) {
        let mut before = NONE;
        let mut here = self.first(parent);
        while let Some(at) = here {
            if at == child {
                return self.unlink_after(parent, before, child);
            }
            (before, here) = (at.0, self.next(at));
        }
    }

    /// Removes all fields or items.
    pub fn clear(&mut self, at: NodeId) {
        if !self.is_empty(at) {
            self.set_value(at, Node::new(self.node(at).form, 0, 0));
        }
    }

    /// Keeps the fields or items for which `keep` holds.
    pub fn retain(&mut self, at: NodeId, mut keep: impl FnMut(&Self, NodeId) -> bool) {
        let mut before = NONE;
        let mut here = self.first(at);
        while let Some(child) = here {
            here = self.next(child);
            if keep(self, child) {
                before = child.0;
            } else {
                self.unlink_after(at, before, child);
            }
        }
    }

    /// Sets the children of an array or object to `order`. Each must be its child already, or
    /// unlinked. Children that are omitted are removed.
    pub fn reorder(&mut self, at: NodeId, order: &[NodeId]) {
        if !super::Children::of(self, at, self.node(at).form).eq(order.iter().copied()) {
            self.clear(at);
            order.iter().for_each(|child| self.link_last(at, *child));
        }
    }

    /// Gives each object that was a duplicate field the fields of its predecessor that it lacks. Go
    /// decodes both into one struct or map.
    pub(crate) fn merge_duplicates(&mut self) {
        let mut pending = std::mem::take(&mut self.shadowed);
        pending.reverse();
        while let Some((earlier, later)) = pending.pop() {
            if self.node(later).form != Form::Object {
                continue;
            }
            let index = FieldIndex::new(self, later);
            for field in Vec::from_iter(self.members(earlier)) {
                match index.get(self, self.key(field)) {
                    Some(repeated) => pending.push((field, repeated)),
                    None => self.link_last(later, field),
                }
            }
        }
    }

    /// Gives a node the value of a number in JSON's syntax.
    pub(super) fn set_number(&mut self, at: NodeId, text: &str) {
        let number = self.new_text(Form::Number, text);
        self.set_value(at, number);
    }

    fn field(&mut self, at: NodeId, name: &str) -> NodeId {
        let found = self.get(at, name);
        found.unwrap_or_else(|| self.append_field(at, name))
    }

    /// Appends a field with the value `null`. The object must not have one of that name.
    #[doc(hidden)]
    pub fn append_field(&mut self, at: NodeId, name: &str) -> NodeId {
        assert_eq!(self.node(at).form, Form::Object, "only objects have fields");
        let key = self.new_key(name);
        self.add_last(at, key)
    }

    fn set_value(&mut self, at: NodeId, value: Node) {
        self.touch(self.node(at).parent);
        self.nodes[at.0 as usize].set_value(value);
    }

    pub(super) fn new_key(&mut self, name: &str) -> Key {
        Key {
            start: self.append(name),
            len: name.len() as u32,
            hash: hash(name.as_bytes()),
        }
    }

    pub(super) fn new_text(&mut self, form: Form, text: &str) -> Node {
        Node::new(form, self.append(text), text.len() as u32)
    }

    pub(super) fn new_string(&mut self, value: &str) -> Node {
        let before = self.added.len();
        let start = self.append("");
        text::escape_into(value, &mut self.added);
        let len = self.added.len() - before;
        let form = if len == value.len() {
            Form::Plain
        } else {
            Form::Escaped
        };
        Node::new(form, start, len as u32)
    }

    /// Adds text to the tree, and returns its address.
    #[inline]
    pub(super) fn append(&mut self, text: &str) -> u32 {
        let start = self.text.len() + self.added.len();
        if self.added.capacity() == 0 {
            self.added.reserve(INITIAL_ADDED_BYTES.max(text.len()));
        }
        self.added.push_str(text);
        start as u32
    }

    #[inline]
    pub(super) fn add(&mut self, node: Node) -> NodeId {
        self.nodes.push(node);
        NodeId(self.nodes.len() as u32 - 1)
    }

    fn add_last(&mut self, at: NodeId, key: Key) -> NodeId {
        let child = self.add(Node::new(Form::Null, 0, 0).with_key(key));
        self.link_last(at, child);
        child
    }

    /// Copies the text and the descendants of `there`, and returns the value for the node `to`.
    fn copy(&mut self, other: &Self, there: NodeId, to: u32, mut copied: Copied) -> Node {
        self.had_wide_number |= other.had_wide_number;
        let mut value = Node {
            first: NONE,
            last: NONE,
            ..*other.node(there)
        };
        let start = self.copy_text(other, value.start, value.len, copied);
        if value.len > 0 {
            copied = Copied {
                from: value.start,
                len: value.len,
                to: start,
            };
        }
        value.start = start;
        for child in super::Children::of(other, there, value.form) {
            let node = *other.node(child);
            let key = self.copy_text(other, node.key, node.key_len, copied);
            let id = self
                .add(Node {
                    key,
                    parent: to,
                    next: NONE,
                    ..node
                })
                .0;
            let inner = self.copy(other, child, id, copied);
            self.nodes[id as usize].set_value(inner);
            match std::mem::replace(&mut value.last, id) {
                NONE => value.first = id,
                before => self.nodes[before as usize].next = id,
            }
        }
        value
    }

    /// Returns the address of a copy of another tree's text.
    #[inline]
    fn copy_text(&mut self, other: &Self, start: u32, len: u32, copied: Copied) -> u32 {
        match start.checked_sub(copied.from) {
            _ if len == 0 => 0,
            Some(offset) if offset + len <= copied.len => copied.to + offset,
            _ => self.append(other.span_str(start, len)),
        }
    }

    fn link_last(&mut self, at: NodeId, child: NodeId) {
        debug_assert!(
            self.node(at).is_container(),
            "only containers have children"
        );
        let node = &mut self.nodes[child.0 as usize];
        (node.parent, node.next) = (at.0, NONE);
        let last = std::mem::replace(&mut self.nodes[at.0 as usize].last, child.0);
        self.link_after(at, last, child.0);
    }

    pub(super) fn link_after(&mut self, at: NodeId, before: u32, child: u32) {
        self.touch(at.0);
        match before {
            NONE => self.nodes[at.0 as usize].first = child,
            before => self.nodes[before as usize].next = child,
        }
    }

    pub(super) fn unlink_after(&mut self, parent: NodeId, before: u32, child: NodeId) {
        let node = &mut self.nodes[child.0 as usize];
        let after = node.next;
        (node.parent, node.next) = (NONE, NONE);
        self.link_after(parent, before, after);
        if after == NONE {
            self.nodes[parent.0 as usize].last = before;
        }
    }
}

/// The first allocation for the text of edits, which is enough for most.
const INITIAL_ADDED_BYTES: usize = 1024;

/// The text of a container that was copied as a whole, so that its descendants can refer to it.
#[derive(Clone, Copy, Default)]
struct Copied {
    from: u32,
    len: u32,
    to: u32,
}
