//! Formats a patched object as Kubernetes prints it in a rejection.
//!
//! Kubernetes' patches keep the text of untouched values, whose fields are in Go struct order.
//! Objects that a patch descends into are written again with sorted fields.

use super::Patch;
use crate::kinds::Kind;
use crate::schema::{Schema, Shape, TypeId};
use crate::tree::{Kind as Form, NodeId, Tree, Value, quote};

/// A larger object is shown as it is: sorting its fields is quadratic, and errors cut it short.
const MAX_SORTED_VALUES: usize = 2_000;

/// Returns the text of `new`, the result of applying `sent` to `old`.
pub(super) fn shown(kind: &Kind, old: &Tree, new: &Tree, sent: &Tree, patch: Patch) -> String {
    if new.node_count().max(sent.node_count()) > MAX_SORTED_VALUES {
        return new.to_string();
    }
    let opened = match patch {
        Patch::Json => opened(sent),
        _ => sent.clone(),
    };
    let writer = Writer {
        schema: (!kind.custom).then_some(&*kind.schema),
        new,
        old,
        opened: &opened,
    };
    let mut out = Vec::new();
    let place = (Some(old.root()), Some(opened.root()));
    writer.value(new.root(), Some(kind.root), place, &mut out);
    String::from_utf8(out).unwrap_or_default()
}

/// Returns a merge patch that descends into the same objects and arrays as a JSON patch.
fn opened(operations: &Tree) -> Tree {
    let mut all = Tree::object();
    for operation in operations.items(operations.root()) {
        for field in ["path", "from"] {
            let path = operations.text(operation, &[field]);
            let Some((parents, last)) = path.rsplit_once('/') else {
                continue;
            };
            let unescape = |part: &str| part.replace("~1", "/").replace("~0", "~");
            let mut at = all.root();
            for part in parents.split('/').skip(1) {
                at = all.object_at(at, &unescape(part));
            }
            if all.get(at, &unescape(last)).is_none() {
                all.set(at, &unescape(last), Value::Null);
            }
        }
    }
    all
}

struct Writer<'a> {
    /// None for custom resources, whose fields are always sorted.
    schema: Option<&'a Schema>,
    new: &'a Tree,
    old: &'a Tree,
    opened: &'a Tree,
}

impl Writer<'_> {
    /// Writes a value. `place` has its nodes in the old object and in the patch, where they exist.
    fn value(
        &self,
        at: NodeId,
        of: Option<TypeId>,
        (was, patch): (Option<NodeId>, Option<NodeId>),
        out: &mut Vec<u8>,
    ) {
        let same_form = was.is_some_and(|was| self.old.kind(was) == self.new.kind(at));
        if patch.is_some() && !same_form {
            // The value came from the patch, and is printed as it was sent.
            return self.new.write_at(at, out);
        }
        let opened = patch.filter(|patch| self.opened.kind(*patch) == Form::Object);
        if patch.is_some() && opened.is_none() {
            return self.new.write_at(at, out);
        }
        let inner = |name: &str| {
            let was = was.and_then(|was| self.old.get(was, name));
            let patch = opened.and_then(|patch| self.opened.get(patch, name));
            (was, patch)
        };
        match self.new.kind(at) {
            Form::Object => {
                let mut fields: Vec<(&str, NodeId)> = self.new.fields(at).collect();
                fields.sort_by_key(|(name, _)| {
                    let place = self.place(of, name).filter(|_| opened.is_none());
                    (place.unwrap_or_default(), *name)
                });
                out.push(b'{');
                for (i, (name, value)) in fields.into_iter().enumerate() {
                    if i > 0 {
                        out.push(b',');
                    }
                    quote(name, out);
                    out.push(b':');
                    self.value(value, self.type_of(of, name), inner(name), out);
                }
                out.push(b'}');
            }
            Form::Array => {
                out.push(b'[');
                for (i, item) in self.new.items(at).enumerate() {
                    if i > 0 {
                        out.push(b',');
                    }
                    let was = was.and_then(|was| self.old.items(was).nth(i));
                    let patch = inner(&i.to_string()).1;
                    self.value(item, self.type_of(of, ""), (was, patch), out);
                }
                out.push(b']');
            }
            _ => self.new.write_at(at, out),
        }
    }

    /// Returns the position of a field in its Go struct, which the protobuf numbers follow.
    fn place(&self, of: Option<TypeId>, name: &str) -> Option<(u16, u16)> {
        let field = self.schema?.field(of?, name)?;
        Some(match field.within {
            0 => (field.number, 0),
            within => (within, field.number),
        })
    }

    fn type_of(&self, of: Option<TypeId>, name: &str) -> Option<TypeId> {
        let schema = self.schema?;
        match schema.shape(of?) {
            Shape::List { item, .. } => Some(*item),
            Shape::Map { value, .. } => Some(*value),
            _ => schema.field(of?, name).map(|field| field.of),
        }
    }
}
