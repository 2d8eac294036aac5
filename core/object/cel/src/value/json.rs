//! Conversions between values and JSON.

use super::{List, Map, Text, Value};
use crate::{
    declaration::{Declaration, Form},
    error::Error,
    formats,
};
use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE},
};
use luthier_object::{
    limits::MAX_BODY_BYTES,
    tree::{Kind, NodeId, Tree, quote},
};
use std::borrow::Cow;

const MAX_JSON_DEPTH: usize = 120;

/// A place in a tree, with its schema if it has one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Node<'a> {
    pub(super) tree: &'a Tree,
    pub(super) at: NodeId,
    pub(super) declaration: Option<&'a Declaration>,
}

impl<'a> Node<'a> {
    pub(super) fn form(self) -> Form {
        self.declaration.map_or(Form::Dyn, Declaration::form)
    }

    pub(super) fn child(
        self,
        at: NodeId,
        declaration: Option<&'a std::sync::Arc<Declaration>>,
    ) -> Value<'a> {
        Self {
            tree: self.tree,
            at,
            declaration: declaration.map(|inner| &**inner),
        }
        .read()
    }

    fn read(self) -> Value<'a> {
        let (tree, at) = (self.tree, self.at);
        let text = || tree.str(at).unwrap_or_default();
        let untyped = Self {
            declaration: None,
            ..self
        };
        let value = match (tree.kind(at), self.form()) {
            (Kind::Null, _) => Some(Value::Null),
            (Kind::Bool, Form::Bool | Form::Dyn | Form::Untyped) => tree.bool(at).map(Value::Bool),
            (Kind::Number, Form::Int | Form::IntOrString) => tree.i64(at).map(Value::Int),
            (Kind::Number, Form::Double) => tree.f64(at).map(Value::Double),
            (Kind::Number, Form::Dyn | Form::Untyped) => tree
                .i64(at)
                .map(Value::Int)
                .or_else(|| tree.f64(at).map(Value::Double)),
            (Kind::String, Form::String | Form::IntOrString | Form::Dyn | Form::Untyped) => {
                Some(Value::String(match text() {
                    Cow::Borrowed(text) => Text::Borrowed(text),
                    Cow::Owned(text) => Text::Shared(text.into()),
                }))
            }
            (Kind::String, Form::Bytes) => STANDARD
                .decode(&*text())
                .or_else(|_| URL_SAFE.decode(&*text()))
                .ok()
                .map(|bytes| Value::Bytes(bytes.into())),
            (Kind::String, Form::Duration) => formats::parse_duration(&text()).map(Value::Duration),
            (Kind::String, Form::Date) => formats::parse_date(&text()).map(Value::Timestamp),
            (Kind::String, Form::DateTime) => {
                formats::parse_date_time(&text()).map(Value::Timestamp)
            }
            (Kind::Array, Form::List | Form::Set | Form::MapList) => {
                Some(Value::List(List::of_node(self)))
            }
            (Kind::Array, Form::Dyn | Form::Untyped) => Some(Value::List(List::of_node(untyped))),
            (Kind::Object, Form::Map | Form::Object) => Some(Value::Map(Map::of_node(self))),
            (Kind::Object, Form::Dyn | Form::Untyped) => Some(Value::Map(Map::of_node(untyped))),
            (Kind::Raw, _) => Tree::parse(tree.bytes_at(at).into())
                .ok()
                .and_then(|set| field_set(&set, set.root(), 0)),
            _ => None,
        };
        value.unwrap_or_else(|| {
            Value::Invalid(Error::failed(
                "invalid data, the value does not match its schema",
            ))
        })
    }
}

/// Copies a `fieldsV1`, which a tree keeps as text. It consists of objects only.
fn field_set(tree: &Tree, at: NodeId, depth: usize) -> Option<Value<'static>> {
    if depth > MAX_JSON_DEPTH {
        return None;
    }
    let mut entries = Vec::new();
    for (name, inner) in tree.fields(at) {
        entries.push((name.to_owned().into(), field_set(tree, inner, depth + 1)?));
    }
    Value::map(entries).ok()
}

impl<'a> Value<'a> {
    /// Reads a node by its schema, which decides the types of numbers and formatted strings.
    pub fn typed(tree: &'a Tree, at: NodeId, declaration: &'a Declaration) -> Self {
        Node {
            tree,
            at,
            declaration: Some(declaration),
        }
        .read()
    }

    /// Reads a node that has no schema. Its objects are maps.
    pub fn json(tree: &'a Tree, at: NodeId) -> Self {
        Node {
            tree,
            at,
            declaration: None,
        }
        .read()
    }

    /// Returns the value as JSON.
    ///
    /// # Errors
    /// If it has no such form or exceeds 3 MiB, or if a type such as `Object.spec` is not at its path.
    pub fn to_json(&self) -> Result<Vec<u8>, Error> {
        let mut out = Vec::new();
        self.write_json(None, 0, &mut out).map(|()| out)
    }

    /// `path` is the name that an `Object` type must have here.
    fn write_json(&self, path: Option<&str>, depth: usize, out: &mut Vec<u8>) -> Result<(), Error> {
        if out.len() > MAX_BODY_BYTES || depth > MAX_JSON_DEPTH {
            return Err(Error::failed(
                "the result is too large or too deep for an object",
            ));
        }
        match self {
            Self::Null | Self::Optional(None) => out.extend(b"null"),
            Self::Bool(value) => out.extend(value.to_string().bytes()),
            Self::Int(value) => out.extend(value.to_string().bytes()),
            Self::Uint(value) => out.extend(value.to_string().bytes()),
            Self::Double(value) if value.is_finite() => out.extend(value.to_string().bytes()),
            Self::String(text) => quote(text, out),
            Self::Bytes(bytes) => quote(&STANDARD.encode(bytes), out),
            Self::Duration(nanos) => quote(&format!("{}s", *nanos as f64 / 1e9), out),
            Self::Timestamp(time) => quote(&time.to_string(), out),
            Self::Optional(Some(inner)) => inner.write_json(path, depth + 1, out)?,
            Self::List(list) => {
                out.push(b'[');
                for (index, item) in list.iter().enumerate() {
                    out.extend((index > 0).then_some(b','));
                    item.write_json(path, depth + 1, out)?;
                }
                out.push(b']');
            }
            Self::Map(map) => write_map(map, path, depth, out)?,
            Self::Invalid(error) => return Err(error.clone()),
            other => {
                return Err(Error::failed(format!(
                    "this {} has no form in JSON",
                    other.type_name()
                )));
            }
        }
        Ok(())
    }
}

fn write_map(
    map: &Map<'_>,
    path: Option<&str>,
    depth: usize,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let name = Some(map.type_name()).filter(|name| name.split('.').next() == Some("Object"));
    if let Some((name, path)) = name.zip(path).filter(|(name, path)| name != path) {
        return Err(Error::failed(format!(
            "type mismatch: unexpected type name {name:?}, expected {path:?}"
        )));
    }
    out.push(b'{');
    for (index, (key, value)) in map.iter().enumerate() {
        let key = key
            .as_str()
            .ok_or_else(|| Error::failed("a key in JSON must be a string"))?;
        out.extend((index > 0).then_some(b','));
        quote(key, out);
        out.push(b':');
        value.write_json(
            name.map(|name| format!("{name}.{key}")).as_deref().or(path),
            depth + 1,
            out,
        )?;
    }
    out.push(b'}');
    Ok(())
}
