//! Comparison of values.

use super::{FieldIndex, Form, NodeId, Tree, scan::is_same};

impl Tree {
    /// Returns whether two nodes are equal as JSON values. Field order and the two nodes' own keys
    /// are ignored, and numbers are compared by value.
    pub fn equal(&self, at: NodeId, other: &Self, there: NodeId) -> bool {
        if self.has_same_text(at, other, there) {
            return true;
        }
        let n = self.node(at);
        let m = other.node(there);
        match (n.form, m.form) {
            (Form::Object, Form::Object) => self.equal_objects(at, other, there),
            (Form::Array, Form::Array) => {
                let mut a = self.first(at);
                let mut b = other.first(there);
                while let (Some(x), Some(y)) = (a, b) {
                    if !self.equal(x, other, y) {
                        return false;
                    }
                    (a, b) = (self.next(x), other.next(y));
                }
                a.is_none() && b.is_none()
            }
            (Form::Number, Form::Number) => match (self.i64(at), other.i64(there)) {
                (Some(a), Some(b)) => a == b,
                _ => self.f64(at) == other.f64(there),
            },
            (Form::Plain, Form::Plain)
            | (Form::Escaped, Form::Escaped)
            | (Form::Raw, Form::Raw) => false,
            (Form::Raw, Form::Object) | (Form::Object, Form::Raw) => {
                if n.len == m.len && self.span(n.start, n.len) == other.span(m.start, m.len) {
                    return true;
                }
                let parsed = |t: &Self, at| Self::parse(t.bytes_at(at).into());
                match (parsed(self, at), parsed(other, there)) {
                    (Ok(a), Ok(b)) => a.equal(a.root(), &b, b.root()),
                    _ => false,
                }
            }
            (a, b) => a == b,
        }
    }

    fn equal_objects(&self, at: NodeId, other: &Self, there: NodeId) -> bool {
        let mut a = self.first(at);
        let mut b = other.first(there);
        let mut ours = 0;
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

    #[inline]
    pub(crate) fn same_key(&self, at: NodeId, other: &Self, there: NodeId) -> bool {
        self.key_hash(at) == other.key_hash(there)
            && is_same(self.key_bytes(at), other.key_bytes(there))
    }

    /// Returns whether two nodes are known to be written alike, without visiting their children.
    #[inline]
    pub(crate) fn has_same_text(&self, at: NodeId, other: &Self, there: NodeId) -> bool {
        let n = self.node(at);
        let m = other.node(there);
        (n.form, n.len) == (m.form, m.len)
            && n.has_text()
            && is_same(self.span(n.start, n.len), other.span(m.start, m.len))
    }
}
