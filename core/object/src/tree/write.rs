//! Serializes a tree to JSON.

use super::{Form, NONE, Node, NodeId, Tree, text};
use std::fmt;

impl Tree {
    /// Appends the document as JSON without white space.
    pub fn write(&self, out: &mut Vec<u8>) {
        self.write_at(self.root(), out);
    }

    /// Appends the node as JSON without white space.
    pub fn write_at(&self, at: NodeId, out: &mut Vec<u8>) {
        let n = self.node(at);
        match n.form {
            Form::Null => out.extend_from_slice(b"null"),
            Form::False => out.extend_from_slice(b"false"),
            Form::True => out.extend_from_slice(b"true"),
            Form::Number | Form::Raw => out.extend_from_slice(self.span(n.start, n.len)),
            Form::Plain | Form::Escaped => {
                out.push(b'"');
                out.extend_from_slice(self.span(n.start, n.len));
                out.push(b'"');
            }
            _ if n.has_text() => out.extend_from_slice(self.span(n.start, n.len)),
            Form::Array | Form::Object => {
                let is_object = n.form == Form::Object;
                out.push(if is_object { b'{' } else { b'[' });
                let mut i = n.first;
                while let Some(child) = self.nodes.get(i as usize) {
                    if !is_object {
                        self.write_at(NodeId(i), out);
                    } else if let Some(text) = self.field_text(child) {
                        out.extend_from_slice(text);
                    } else {
                        text::quote(self.key(NodeId(i)), out);
                        out.push(b':');
                        self.write_at(NodeId(i), out);
                    }
                    i = child.next;
                    if i != NONE {
                        out.push(b',');
                    }
                }
                out.push(if is_object { b'}' } else { b']' });
            }
        }
    }

    /// Returns `"key":value` if both still stand side by side in the parsed text.
    #[inline]
    fn field_text(&self, n: &Node) -> Option<&[u8]> {
        let quote = u32::from(matches!(n.form, Form::Plain | Form::Escaped));
        if n.len == 0 || n.key + n.key_len + 2 + quote != n.start {
            return None;
        }
        self.text
            .as_bytes()
            .get(n.key.checked_sub(1)? as usize..(n.start + n.len + quote) as usize)
    }

    /// Returns [`bytes_at`](Self::bytes_at) as a string.
    pub(crate) fn string_at(&self, at: NodeId) -> String {
        String::from_utf8(self.bytes_at(at)).unwrap_or_default()
    }

    /// Appends [`string_at`](Self::string_at).
    pub(crate) fn push_json(&self, at: NodeId, out: &mut String) {
        let n = self.node(at);
        match n.form {
            Form::Plain | Form::Escaped => {
                out.push('"');
                out.push_str(self.span_str(n.start, n.len));
                out.push('"');
            }
            _ if n.len > 0 => out.push_str(self.span_str(n.start, n.len)),
            _ => out.push_str(&self.string_at(at)),
        }
    }

    /// Appends the node as JSON with sorted fields.
    pub(crate) fn push_sorted(&self, at: NodeId, out: &mut String) {
        let form = self.node(at).form;
        let mut children = Vec::from_iter(super::Children::of(self, at, form));
        if children.is_empty() {
            return self.push_json(at, out);
        }
        let is_object = form == Form::Object;
        if is_object {
            children.sort_unstable_by_key(|at| self.key(*at));
        }
        let mut separator = if is_object { '{' } else { '[' };
        for child in children {
            out.push(std::mem::replace(&mut separator, ','));
            if is_object {
                out.push('"');
                text::escape_into(self.key(child), out);
                out.push_str("\":");
            }
            self.push_sorted(child, out);
        }
        out.push(if is_object { '}' } else { ']' });
    }

    /// Returns the document as JSON without white space.
    pub fn bytes(&self) -> Vec<u8> {
        self.bytes_at(self.root())
    }

    /// Returns the node as JSON without white space.
    pub fn bytes_at(&self, at: NodeId) -> Vec<u8> {
        let whole = at == self.root();
        let mut out = Vec::with_capacity(if whole {
            self.text.len() + self.added.len()
        } else {
            self.node(at).len as usize + 64
        });
        self.write_at(at, &mut out);
        out
    }

    /// Returns whether no branch is deeper than the parser would take. Patches can build such
    /// trees; they must not be stored.
    pub fn is_shallow(&self) -> bool {
        self.depth(self.root()).0 <= super::MAX_DEPTH
    }
}

impl fmt::Display for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.string_at(self.root()))
    }
}

impl fmt::Debug for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
