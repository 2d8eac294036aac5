//! Changes relink nodes and append text; what was there before stays in memory until the tree is dropped.

use super::{At, Form, NONE, Node, SyntaxError, Tree, hash, parse, text};

/// A value to put into a [`Tree`]. Made by `into()` from what it names.
#[derive(Copy, Clone, Debug, PartialEq)]
pub enum New<'a> {
    /// `null`
    Null,
    /// `true` or `false`
    Bool(bool),
    /// An integer
    Int(i64),
    /// A number; what JSON cannot write becomes `null`
    Float(f64),
    /// A string
    Str(&'a str),
    /// `[]`
    Array,
    /// `{}`
    Object,
}

macro_rules! from {
    ($($t:ty => |$v:ident| $e:expr),*) => { $(
        impl<'a> From<$t> for New<'a> { fn from($v: $t) -> Self { $e } }
    )* };
}
from!(bool => |v| New::Bool(v), i64 => |v| New::Int(v), i32 => |v| New::Int(v.into()), u32 => |v| New::Int(v.into()),
    f64 => |v| New::Float(v), &'a str => |v| New::Str(v), &'a String => |v| New::Str(v), () => |_v| New::Null);

impl Tree {
    /// Sets a field of an object, in its place if it is there, else as the last one. Gives its node.
    ///
    /// # Panics
    /// If `at` is no object.
    pub fn set<'v>(&mut self, at: At, name: &str, value: impl Into<New<'v>>) -> At {
        let child = self.field(at, name);
        self.replace(child, value);
        child
    }

    /// The object under `name`, made if it is missing or no object.
    ///
    /// # Panics
    /// If `at` is no object.
    pub fn object_at(&mut self, at: At, name: &str) -> At {
        match self.get(at, name) {
            Some(child) if self.node(child).form() == Form::Object => child,
            _ => self.set(at, name, New::Object),
        }
    }

    /// The array under `name`, made if it is missing or no array.
    ///
    /// # Panics
    /// If `at` is no object.
    pub fn array_at(&mut self, at: At, name: &str) -> At {
        match self.get(at, name) {
            Some(child) if self.node(child).form() == Form::Array => child,
            _ => self.set(at, name, New::Array),
        }
    }

    /// Sets a field to a copy of a node of another tree. Gives the copy.
    ///
    /// # Panics
    /// If `at` is no object.
    pub fn graft(&mut self, at: At, name: &str, other: &Self, there: At) -> At {
        let child = self.field(at, name);
        self.replace_with(child, other, there);
        child
    }

    /// Sets a field to the value that `json` is. Gives its node.
    ///
    /// # Errors
    /// If `json` is not JSON; then the field is `null`.
    ///
    /// # Panics
    /// If `at` is no object.
    pub fn set_json(&mut self, at: At, name: &str, json: &[u8]) -> Result<At, SyntaxError> {
        let child = self.set(at, name, ());
        self.replace_json(child, json)?;
        Ok(child)
    }

    /// Gives a node a new value; it keeps its place and key.
    pub fn replace<'v>(&mut self, at: At, value: impl Into<New<'v>>) {
        let (form, a, b) = match value.into() {
            New::Null => (Form::Null, 0, 0),
            New::Bool(false) => (Form::False, 0, 0),
            New::Bool(true) => (Form::True, 0, 0),
            New::Int(n) => self.append(Form::Number, n.to_string().as_bytes()),
            New::Float(n) => match serde_json::to_vec(&n) {
                Ok(t) if n.is_finite() => self.append(Form::Number, &t),
                _ => (Form::Null, 0, 0),
            },
            New::Str(s) if text::is_plain(s) => self.append(Form::Plain, s.as_bytes()),
            New::Str(s) => {
                let mut t = Vec::with_capacity(s.len() + 8);
                text::escape(s, &mut t);
                self.append(Form::Escaped, &t)
            }
            New::Array => (Form::Array, NONE, NONE),
            New::Object => (Form::Object, NONE, NONE),
        };
        self.nodes[at.0 as usize].set_form(form, a, b);
    }

    /// Gives a node the value of a node of another tree.
    pub fn replace_with(&mut self, at: At, other: &Self, there: At) {
        let copy = self.copy(other, there);
        self.take_value(at, copy);
    }

    /// Gives a node the value that `json` is.
    ///
    /// # Errors
    /// If it is not JSON; then nothing changes.
    pub fn replace_json(&mut self, at: At, json: &[u8]) -> Result<(), SyntaxError> {
        let node = parse::fragment(self, json)?;
        self.take_value(at, node);
        Ok(())
    }

    /// Moves the value of `from` to `at`. `from` is to be unlinked or removed after that.
    pub fn take_value(&mut self, at: At, from: At) {
        let n = *self.node(from);
        self.nodes[at.0 as usize].set_form(n.form(), n.a, n.b);
    }

    /// Appends an item to an array. Gives its node.
    pub fn push<'v>(&mut self, at: At, value: impl Into<New<'v>>) -> At {
        let child = self.add(Node::new(Form::Null, 0, 0));
        self.replace(child, value);
        self.link_last(at, child);
        child
    }

    /// Appends a copy of a node of another tree to an array. Gives the copy.
    pub fn push_copy(&mut self, at: At, other: &Self, there: At) -> At {
        let child = self.copy(other, there);
        self.link_last(at, child);
        child
    }

    /// Puts an item before the one at `index`, or last when there are not so many. Gives its node.
    pub fn insert_at<'v>(&mut self, at: At, index: usize, value: impl Into<New<'v>>) -> At {
        let child = self.add(Node::new(Form::Null, 0, 0));
        self.replace(child, value);
        self.link_at(at, index, child);
        child
    }

    /// Gives a field another name, in place of the one that has it.
    pub fn rename(&mut self, at: At, name: &str, to: &str) {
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

    /// Removes a field. Gives the unlinked node if it was there.
    pub fn remove(&mut self, at: At, name: &str) -> Option<At> {
        let child = self.get(at, name)?;
        self.unlink(at, child);
        Some(child)
    }

    /// Takes a field or item out of its parent.
    pub fn unlink(&mut self, parent: At, child: At) {
        let mut before = None;
        let mut here = self.first(parent);
        while let Some(c) = here {
            let next = self.next(c);
            if c == child {
                let after = next.map_or(NONE, |n| n.0);
                match before {
                    None => self.nodes[parent.0 as usize].a = after,
                    Some(At(b)) => self.nodes[b as usize].next = after,
                }
                if next.is_none() {
                    self.nodes[parent.0 as usize].b = before.map_or(NONE, |b: At| b.0);
                }
                self.nodes[child.0 as usize].next = NONE;
                return;
            }
            before = Some(c);
            here = next;
        }
    }

    /// Removes all fields or items.
    pub fn clear(&mut self, at: At) {
        if self.node(at).is_container() {
            let n = &mut self.nodes[at.0 as usize];
            (n.a, n.b) = (NONE, NONE);
        }
    }

    /// Keeps the fields or items for which `keep` holds.
    pub fn retain(&mut self, at: At, mut keep: impl FnMut(&Self, At) -> bool) {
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

    /// Gives an array or object its children in this order. They must be its own, or unlinked; those left out are gone.
    pub fn reorder(&mut self, at: At, order: &[At]) {
        self.clear(at);
        for child in order {
            self.nodes[child.0 as usize].next = NONE;
            self.link_last(at, *child);
        }
    }

    /// Gives a node the value of a number in JSON's syntax.
    pub(super) fn set_number(&mut self, at: At, text: &str) {
        let (form, a, b) = self.append(Form::Number, text.as_bytes());
        self.nodes[at.0 as usize].set_form(form, a, b);
    }

    fn field(&mut self, at: At, name: &str) -> At {
        let found = self.get(at, name);
        found.unwrap_or_else(|| self.append_field(at, name))
    }

    /// Appends a field with the value `null`. The object must not have one of that name.
    pub(crate) fn append_field(&mut self, at: At, name: &str) -> At {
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

    fn add(&mut self, node: Node) -> At {
        self.nodes.push(node);
        At(self.nodes.len() as u32 - 1)
    }

    /// A copy of `there`, key included, linked to nothing.
    fn copy(&mut self, other: &Self, there: At) -> At {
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

    fn link_last(&mut self, at: At, child: At) {
        debug_assert!(
            self.node(at).is_container(),
            "only containers have children"
        );
        let last = self.node(at).b;
        self.link_after(at, last, child);
        self.nodes[at.0 as usize].b = child.0;
    }

    fn link_at(&mut self, at: At, index: usize, child: At) {
        let mut before = NONE;
        let mut here = self.first(at);
        for _ in 0..index {
            let Some(c) = here else { break };
            before = c.0;
            here = self.next(c);
        }
        match here {
            None => self.link_last(at, child),
            Some(after) => {
                self.link_after(at, before, child);
                self.nodes[child.0 as usize].next = after.0;
            }
        }
    }

    fn link_after(&mut self, at: At, before: u32, child: At) {
        match before {
            NONE => self.nodes[at.0 as usize].a = child.0,
            before => self.nodes[before as usize].next = child.0,
        }
    }
}
