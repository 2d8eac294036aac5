//! Serializes a tree to JSON.

use super::{Form, NONE, NodeId, Tree, text};
use std::fmt;

impl Tree {
    /// Appends the document as JSON without white space.
    pub fn write(&self, out: &mut Vec<u8>) {
        self.write_at(self.root(), out);
    }

    /// Appends the node as JSON without white space.
    pub fn write_at(&self, at: NodeId, out: &mut Vec<u8>) {
        let n = self.node(at);
        match n.form() {
            Form::Null => out.extend_from_slice(b"null"),
            Form::False => out.extend_from_slice(b"false"),
            Form::True => out.extend_from_slice(b"true"),
            Form::Number | Form::Raw => out.extend_from_slice(self.span(n.a, n.b)),
            Form::Plain | Form::Escaped => {
                out.push(b'"');
                out.extend_from_slice(self.span(n.a, n.b));
                out.push(b'"');
            }
            Form::Array => {
                out.push(b'[');
                let mut i = n.a;
                while i != NONE {
                    self.write_at(NodeId(i), out);
                    i = self.nodes[i as usize].next;
                    if i != NONE {
                        out.push(b',');
                    }
                }
                out.push(b']');
            }
            Form::Object => {
                out.push(b'{');
                let mut i = n.a;
                while i != NONE {
                    text::quote(self.key(NodeId(i)), out);
                    out.push(b':');
                    self.write_at(NodeId(i), out);
                    i = self.nodes[i as usize].next;
                    if i != NONE {
                        out.push(b',');
                    }
                }
                out.push(b'}');
            }
        }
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
            256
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
        f.write_str(super::as_str(&self.bytes()))
    }
}

impl fmt::Debug for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
