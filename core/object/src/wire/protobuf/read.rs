//! Decodes protobuf into a tree, by its schema.

use std::{borrow::Cow, collections::BTreeMap};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::field::{Part, Parts};
use super::{MAGIC, TYPES, Union, is_empty_message, is_wrapped, nested_in};
use crate::limits::MAX_VALUES;
use crate::schema::{self, Field, Schema, Shape, TypeId};
use crate::tree::{MAX_DEPTH, NodeId, Tree, Value};

/// The parts of a `runtime.Unknown`.
#[derive(Default)]
pub(super) struct Envelope<'a> {
    pub(super) version: Cow<'a, str>,
    pub(super) kind: Cow<'a, str>,
    pub(super) raw: &'a [u8],
}

pub(super) fn envelope(message: &[u8]) -> Result<Envelope<'_>, String> {
    let Some(body) = message.strip_prefix(MAGIC) else {
        return Err("provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]".to_owned());
    };
    let mut found = Envelope::default();
    for part in Parts(body) {
        match part? {
            (1, Part::Bytes(names)) => {
                for part in Parts(names) {
                    match part? {
                        (1, Part::Bytes(text)) => found.version = String::from_utf8_lossy(text),
                        (2, Part::Bytes(text)) => found.kind = String::from_utf8_lossy(text),
                        _ => {}
                    }
                }
            }
            (2, Part::Bytes(raw)) => found.raw = raw,
            _ => {}
        }
    }
    Ok(found)
}

/// Decodes an object in its envelope.
///
/// # Errors
/// The fault in the message, in Kubernetes' wording where it has some.
pub fn decode(schema: &Schema, of: TypeId, message: &[u8]) -> Result<Tree, String> {
    let found = envelope(message)?;
    let mut tree = Tree::object();
    let root = tree.root();
    for (name, text) in [("apiVersion", &found.version), ("kind", &found.kind)] {
        if !text.is_empty() {
            tree.set(root, name, &**text);
        }
    }
    let mut reader = Reader {
        schema,
        tree,
        depth: 0,
        entries: BTreeMap::new(),
    };
    reader.message(of, found.raw, root, &[])?;
    Ok(reader.tree)
}

struct Reader<'a> {
    schema: &'a Schema,
    tree: Tree,
    /// Objects and arrays that are open, as JSON would count them.
    depth: usize,
    /// The entries of all maps, by map and key.
    entries: BTreeMap<(NodeId, String), NodeId>,
}

impl Reader<'_> {
    /// Runs `read` one level deeper.
    fn nested(&mut self, read: impl FnOnce(&mut Self) -> Result<(), String>) -> Result<(), String> {
        if self.depth >= MAX_DEPTH {
            return Err("exceeded max depth".to_owned());
        }
        self.depth += 1;
        let done = read(self);
        self.depth -= 1;
        done
    }

    /// Reads the fields of a message into the object at `at`. `path` has the numbers of the
    /// enclosing messages that JSON shows inline.
    fn message(
        &mut self,
        of: TypeId,
        message: &[u8],
        at: NodeId,
        path: &[u32],
    ) -> Result<(), String> {
        let schema = self.schema;
        let here = |field: &&Field| {
            let mut levels = path.iter().enumerate();
            field.number != 0 && levels.all(|(depth, number)| nested_in(field, depth) == *number)
        };
        for part in Parts(message) {
            let (number, part) = part?;
            let mut fields = schema.fields(of).iter().filter(here);
            let found = fields.find(|field| match nested_in(field, path.len()) {
                0 => u32::from(field.number) == number,
                nested => nested == number,
            });
            match (found, part) {
                (None, _) => {}
                (Some(field), part) if nested_in(field, path.len()) == 0 => {
                    self.member(field, part, at)?;
                }
                (Some(_), Part::Bytes(inner)) => {
                    self.message(of, inner, at, &[path, &[number]].concat())?;
                }
                (Some(_), Part::Number(_)) => return Err(WIRE_TYPE.to_owned()),
            }
        }
        Ok(())
    }

    fn member(&mut self, field: &Field, part: Part<'_>, at: NodeId) -> Result<(), String> {
        // Go writes every field that is not a pointer, also those that its JSON omits.
        let zero = matches!(
            (self.schema.shape(field.of), &part),
            (Shape::String | Shape::Bytes, Part::Bytes([]))
                | (Shape::Bool | Shape::Int32 | Shape::Int64, Part::Number(0))
        );
        match part {
            _ if zero && !field.pointer && !field.always => Ok(()),
            Part::Bytes(list) if is_wrapped(field) => self.wrapped(field.of, list, at, &field.name),
            part => self.field(field.of, part, at, &field.name),
        }
    }

    /// Reads a list that is a message of its own.
    fn wrapped(&mut self, of: TypeId, list: &[u8], at: NodeId, name: &str) -> Result<(), String> {
        self.tree.array_at(at, name);
        Parts(list).try_for_each(|part| self.field(of, part?.1, at, name))
    }

    fn field(&mut self, of: TypeId, part: Part<'_>, at: NodeId, name: &str) -> Result<(), String> {
        let schema = self.schema;
        match (schema.shape(of), part) {
            (Shape::List { item, .. }, part) => {
                let list = self.tree.array_at(at, name);
                self.nested(|reader| reader.items(*item, part, list))
            }
            (Shape::Map { value, .. }, Part::Bytes(entry)) => {
                let map = self.tree.object_at(at, name);
                self.nested(|reader| reader.entry(*value, entry, map))
            }
            (_, part) => {
                let child = self.tree.set(at, name, ());
                self.value(of, part, child)
            }
        }
    }

    /// Appends one item to a list, or several if they are packed.
    fn items(&mut self, of: TypeId, part: Part<'_>, list: NodeId) -> Result<(), String> {
        let packs = matches!(
            self.schema.shape(of),
            Shape::Int32 | Shape::Int64 | Shape::Bool
        );
        let (Part::Bytes(packed), true) = (&part, packs) else {
            let child = self.tree.push(list, ());
            return self.value(of, part, child);
        };
        let mut rest = Parts(packed);
        while !rest.0.is_empty() {
            let number = rest.varint().ok_or("unexpected EOF")?;
            let child = self.tree.push(list, ());
            self.value(of, Part::Number(number), child)?;
        }
        Ok(())
    }

    fn entry(&mut self, of: TypeId, entry: &[u8], map: NodeId) -> Result<(), String> {
        let mut key = Cow::Borrowed("");
        let mut value = None;
        for part in Parts(entry) {
            match part? {
                (1, Part::Bytes(text)) => key = String::from_utf8_lossy(text),
                (2, part) => value = Some(part),
                _ => {}
            }
        }
        let known = self.entries.entry((map, key.to_string()));
        let child = *known.or_insert_with(|| self.tree.append_field(map, &key));
        if let (Shape::List { item, .. }, Some(Part::Bytes(list))) = (self.schema.shape(of), &value)
        {
            self.tree.replace(child, Value::Array);
            return Parts(list).try_for_each(|part| self.items(*item, part?.1, child));
        }
        let Some(part) = value else {
            schema::zero(self.schema, &mut self.tree, child, of);
            return Ok(());
        };
        self.value(of, part, child)
    }

    fn value(&mut self, of: TypeId, part: Part<'_>, at: NodeId) -> Result<(), String> {
        if self.tree.node_count() > MAX_VALUES {
            return Err(format!("too many values, limit is {MAX_VALUES}"));
        }
        let tree = &mut self.tree;
        match (self.schema.shape(of), part) {
            (Shape::Bool, Part::Number(number)) => tree.replace(at, number != 0),
            (Shape::Int32, Part::Number(number)) => tree.replace(at, i64::from(number as i32)),
            (Shape::Int64, Part::Number(number)) => tree.replace(at, number as i64),
            (Shape::Double, Part::Number(bits)) => tree.replace(at, double(f64::from_bits(bits))),
            (_, Part::Number(_))
            | (Shape::Bool | Shape::Int32 | Shape::Int64 | Shape::Double, _) => {
                return Err(WIRE_TYPE.to_owned());
            }
            (Shape::String, Part::Bytes(text)) => tree.replace(at, &*String::from_utf8_lossy(text)),
            (Shape::Bytes, Part::Bytes(bytes)) => tree.replace(at, &BASE64.encode(bytes)),
            (Shape::Struct { .. }, Part::Bytes(inner)) => {
                tree.replace(at, Value::Object);
                self.nested(|reader| reader.message(of, inner, at, &[]))?;
            }
            (shape, Part::Bytes(inner)) => match Union::of(self.schema, of) {
                Some(union) => self.either(union, inner, at)?,
                None if is_empty_message(self.schema, of) => tree.replace(at, Value::Object),
                None => scalar(shape, inner, tree, at)?,
            },
        }
        Ok(())
    }

    fn either(&mut self, union: Union, message: &[u8], at: NodeId) -> Result<(), String> {
        let mut schema = None;
        let mut allows = false;
        let mut items = Vec::new();
        for part in Parts(message) {
            match (union, part?) {
                (Union::Bool, (1, Part::Number(number))) => allows = number != 0,
                (Union::Bool, (2, part)) | (_, (1, part)) => schema = Some(part),
                (_, (2, Part::Bytes(item))) => items.push(item),
                _ => {}
            }
        }
        if items.is_empty() {
            match schema {
                Some(part) => self.value(TYPES.json_schema, part, at)?,
                None if union == Union::Bool => self.tree.replace(at, allows),
                None => {}
            }
            return Ok(());
        }
        self.tree.replace(at, Value::Array);
        for item in items {
            if union == Union::Strings {
                self.tree.push(at, &*String::from_utf8_lossy(item));
            } else {
                self.nested(|reader| reader.items(TYPES.json_schema, Part::Bytes(item), at))?;
            }
        }
        Ok(())
    }
}

const WIRE_TYPE: &str = "proto: wrong wireType for a field";

/// Converts a float. Go writes a whole one without a fraction.
fn double(value: f64) -> Value<'static> {
    if value.fract() == 0.0 && value.abs() < 2f64.powi(63) {
        Value::Int(value as i64)
    } else {
        Value::Float(value)
    }
}

/// Reads a message that JSON has as one value: a time, a quantity, embedded JSON.
fn scalar(shape: &Shape, message: &[u8], tree: &mut Tree, at: NodeId) -> Result<(), String> {
    let mut numbers = [0i64; 4];
    let mut text = &[][..];
    for part in Parts(message) {
        match part? {
            (field @ 1..4, Part::Number(number)) => numbers[field as usize] = number as i64,
            (_, Part::Bytes(bytes)) => text = bytes,
            _ => {}
        }
    }
    match shape {
        Shape::IntOrString if numbers[1] == 0 => tree.replace(at, i64::from(numbers[2] as i32)),
        Shape::Quantity { .. } if text.is_empty() => tree.replace(at, "0"),
        Shape::IntOrString | Shape::Quantity { .. } => {
            tree.replace(at, &*String::from_utf8_lossy(text));
        }
        Shape::Time | Shape::MicroTime if message.is_empty() => tree.replace(at, ()),
        Shape::Time | Shape::MicroTime => {
            let time = jiff::Timestamp::new(numbers[1], numbers[2] as i32);
            let time = time.map_err(|error| format!("invalid time: {error}"))?;
            match shape {
                Shape::MicroTime => tree.replace(at, &format!("{time:.6}")),
                _ => tree.replace(at, &schema::time::write(time)),
            }
        }
        Shape::Duration => tree.replace(at, &schema::time::from_nanos(numbers[1])),
        _ if text.is_empty() => tree.replace(at, ()),
        _ => tree
            .replace_json(at, text)
            .map_err(|error| error.to_string())?,
    }
    Ok(())
}
