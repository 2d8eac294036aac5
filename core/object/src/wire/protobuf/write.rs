//! Encodes a tree as protobuf, by its schema.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::field::{bytes, double, integer};
use super::{TYPES, Union, is_empty_message, is_wrapped, nested_in};
use crate::schema::{self, Field, Schema, Shape, TypeId};
use crate::tree::{Kind as Form, NodeId, Tree};

/// Appends the fields of the object at `at`.
pub(super) fn message(schema: &Schema, of: TypeId, tree: &Tree, at: NodeId, out: &mut Vec<u8>) {
    let mut fields: Vec<(&Field, NodeId)> = tree
        .fields(at)
        .filter_map(|(name, child)| {
            Some((schema.field_hashed(of, tree.key_hash(child), name)?, child))
        })
        .filter(|(field, child)| field.number != 0 && !tree.is_null(*child))
        .collect();
    fields.sort_unstable_by_key(
        |(field, _)| match field.within.to_le_bytes().map(u16::from) {
            [0, _] => [field.number, 0, 0],
            [outer, 0] => [outer, field.number, 0],
            [outer, inner] => [outer, inner, field.number],
        },
    );
    level(schema, &fields, 0, tree, out);
}

/// Appends sorted fields. Those that JSON shows inline go into their own messages.
fn level(
    schema: &Schema,
    fields: &[(&Field, NodeId)],
    depth: usize,
    tree: &Tree,
    out: &mut Vec<u8>,
) {
    for run in fields.chunk_by(|a, b| nested_in(a.0, depth) == nested_in(b.0, depth)) {
        let nested = nested_in(run[0].0, depth);
        if nested != 0 {
            let mut inner = Vec::new();
            level(schema, run, depth + 1, tree, &mut inner);
            bytes(nested, &inner, out);
            continue;
        }
        for (field, at) in run {
            let number = u32::from(field.number);
            if is_wrapped(field) {
                wrapped(schema, field.of, number, tree, *at, out);
            } else {
                value(schema, field.of, number, tree, *at, out);
            }
        }
    }
}

/// Appends a list as a message of its own.
fn wrapped(schema: &Schema, of: TypeId, number: u32, tree: &Tree, at: NodeId, out: &mut Vec<u8>) {
    let mut list = Vec::new();
    value(schema, of, 1, tree, at, &mut list);
    bytes(number, &list, out);
}

/// Appends the value at `at` as field `number`.
pub(super) fn value(
    schema: &Schema,
    of: TypeId,
    number: u32,
    tree: &Tree,
    at: NodeId,
    out: &mut Vec<u8>,
) {
    let text = || tree.str(at).unwrap_or_default();
    let mut inner = Vec::new();
    match schema.shape(of) {
        Shape::String => return bytes(number, text().as_bytes(), out),
        Shape::Bytes => {
            // A tree that was not normalised can have line breaks in its base64.
            let decoded = BASE64.decode(text().as_bytes()).ok();
            let decoded = decoded.or_else(|| schema::decode_base64(&text()));
            return bytes(number, &decoded.unwrap_or_default(), out);
        }
        Shape::Int32 | Shape::Int64 => {
            return integer(number, tree.i64(at).unwrap_or_default(), out);
        }
        Shape::Bool => return integer(number, i64::from(tree.bool(at).unwrap_or_default()), out),
        Shape::Double => return double(number, tree.f64(at).unwrap_or_default(), out),
        Shape::Quantity { .. } => bytes(1, text().as_bytes(), &mut inner),
        Shape::IntOrString => {
            let int = tree.i64(at);
            integer(1, i64::from(int.is_none()), &mut inner);
            integer(2, int.unwrap_or_default(), &mut inner);
            bytes(3, text().as_bytes(), &mut inner);
        }
        Shape::Time | Shape::MicroTime => {
            if let Some((seconds, nanos)) = unix_time(&text()) {
                integer(1, seconds, &mut inner);
                integer(2, nanos, &mut inner);
            }
        }
        Shape::Duration => {
            let nanos = schema::time::duration(&text()).map(|length| length.as_nanos() as i64);
            integer(1, nanos.unwrap_or_default(), &mut inner);
        }
        Shape::Any | Shape::Raw | Shape::Either { .. } => match Union::of(schema, of) {
            Some(union) => either(union, tree, at, &mut inner),
            None if tree.is_null(at) || is_empty_message(schema, of) => {}
            None => bytes(1, &tree.bytes_at(at), &mut inner),
        },
        Shape::Struct { .. } => message(schema, of, tree, at, &mut inner),
        Shape::List { item, .. } => {
            let items = tree.items(at);
            return items.for_each(|child| value(schema, *item, number, tree, child, out));
        }
        Shape::Map { value: of, .. } => {
            for (name, child) in tree.fields(at) {
                inner.clear();
                bytes(1, name.as_bytes(), &mut inner);
                match schema.shape(*of) {
                    Shape::List { .. } => wrapped(schema, *of, 2, tree, child, &mut inner),
                    _ => value(schema, *of, 2, tree, child, &mut inner),
                }
                bytes(number, &inner, out);
            }
            return;
        }
    }
    bytes(number, &inner, out);
}

/// Returns the seconds since the Unix epoch and the nanoseconds after them, which are never
/// negative.
pub(super) fn unix_time(text: &str) -> Option<(i64, i64)> {
    let time = text.parse::<jiff::Timestamp>().ok()?;
    let nanos = i64::from(time.subsec_nanosecond());
    Some((
        time.as_second() - i64::from(nanos < 0),
        nanos.rem_euclid(1_000_000_000),
    ))
}

fn either(union: Union, tree: &Tree, at: NodeId, out: &mut Vec<u8>) {
    let schema = |number, at, out: &mut Vec<u8>| {
        value(&TYPES.schema, TYPES.json_schema, number, tree, at, out);
    };
    match (union, tree.kind(at)) {
        (Union::Bool, Form::Object) => {
            integer(1, 1, out);
            schema(2, at, out);
        }
        (Union::Bool, _) => integer(1, i64::from(tree.bool(at).unwrap_or_default()), out),
        (_, Form::Object) => schema(1, at, out),
        (Union::Array, _) => tree.items(at).for_each(|item| schema(2, item, out)),
        (Union::Strings, _) => {
            for item in tree.items(at) {
                bytes(2, tree.str(item).unwrap_or_default().as_bytes(), out);
            }
        }
    }
}
