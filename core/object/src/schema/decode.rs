//! Normalizes a received object to its stored form.
//!
//! kube-apiserver decodes a built-in kind into a Go struct and encodes it again, and clients depend
//! on the effects: unknown fields, `null` and empty optional values are dropped, fields that are
//! always serialized appear, and a value of the wrong type is rejected with a message that names Go
//! types. [`decode`] does the same in one walk over the tree.

use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_apimachinery::Error;

use super::{Field, Schema, Shape, TypeId, normal_base64, quantity, time};
use crate::limit_values::{self, MAX_PATH_BYTES, MAX_PROBLEMS, MAX_VALUES};
use crate::status::go_quote;
use crate::tree::{Kind as Form, NodeId, Pass, Tree, Value, float_text};

/// Normalizes `tree` as a round trip through Go structs would. Returns the problems that strict
/// validation rejects and lenient validation warns of, such as `unknown field "spec.x"`.
///
/// # Errors
/// Kubernetes' message for the first value of a wrong type.
pub fn decode(schema: &Schema, root: TypeId, tree: &mut Tree) -> Result<Vec<String>, String> {
    let at = tree.root();
    decode_at(schema, root, tree, at)
}

/// Runs [`decode`] on a part of an object. Field paths in messages are relative to that part.
///
/// # Errors
/// See [`decode`].
pub fn decode_at(
    schema: &Schema,
    of: TypeId,
    tree: &mut Tree,
    at: NodeId,
) -> Result<Vec<String>, String> {
    let unknown = unknown_fields(MessageStyle::Json, schema, of, tree, at);
    Ok(problems(tree, &unknown.map_err(|e| e.message)?))
}

/// A value that cannot be decoded.
#[derive(Debug, PartialEq)]
pub(crate) struct DecodeError {
    pub(crate) message: String,
    /// Whether it only exceeds a limit that Kubernetes does not have.
    pub(crate) is_limit: bool,
}

impl From<String> for DecodeError {
    fn from(message: String) -> Self {
        Self {
            message,
            is_limit: false,
        }
    }
}

/// Decodes a part of an object. Returns the offset in the text and the path of each unknown field.
pub(crate) fn unknown_fields(
    words: MessageStyle,
    schema: &Schema,
    of: TypeId,
    tree: &mut Tree,
    at: NodeId,
) -> Result<Vec<(u32, String)>, DecodeError> {
    let mut walk = Walk::new(schema, words, tree);
    let result = walk.value(tree, at, of, None);
    let is_limit = walk.is_over_limit;
    result.map_err(|message| DecodeError { message, is_limit })?;
    Ok(walk.problems)
}

/// Describes the `unknown` fields of `tree`, and its duplicate ones.
pub(crate) fn problems(tree: &Tree, unknown: &[(u32, String)]) -> Vec<String> {
    let mut problems = Vec::from_iter(unknown.iter().map(|(at, path)| (*at, unknown_field(path))));
    for (offset, path) in tree.duplicate_offsets().iter().zip(tree.duplicates()) {
        // Go does not look into a field that it does not know.
        let mut below = unknown.iter().filter_map(|(_, it)| path.strip_prefix(it));
        if !below.any(|rest| rest.is_empty() || rest.starts_with(['.', '['])) {
            problems.push((*offset, format!("duplicate field {}", go_quote(path))));
        }
    }
    if !tree.duplicates().is_empty() {
        // Go's decoder reports both kinds in the order of the text.
        problems.sort_by_key(|(offset, _)| *offset);
    }
    problems.into_iter().map(|(_, text)| text).collect()
}

/// Runs [`decode`] with the error messages of the chosen Kubernetes decoder.
pub(crate) fn decode_in(
    words: MessageStyle,
    schema: &Schema,
    root: TypeId,
    tree: &mut Tree,
) -> Result<Vec<String>, String> {
    let unknown = unknown_fields(words, schema, root, tree, tree.root()).map_err(|e| e.message)?;
    Ok(unknown.iter().map(|(_, it)| unknown_field(it)).collect())
}

/// Returns the decoded object without the fields that have a wrong type; `None` if there are none.
#[doc(hidden)]
pub fn drop_mistyped(schema: &Schema, root: TypeId, tree: &Tree) -> Option<Tree> {
    let mut walk = Walk::new(schema, MessageStyle::Json, tree);
    walk.dropped = Some(0);
    let (mut decoded, at) = (tree.clone(), tree.root());
    let done = walk.value(&mut decoded, at, root, None);
    (done.is_ok() && walk.dropped > Some(0)).then_some(decoded)
}

/// The Kubernetes decoder whose message reports a wrong type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageStyle {
    /// The decoder of JSON, for bodies.
    Json,
    /// The unstructured converter, for the results of strategic merge patches.
    Unstructured,
}

/// Writes the zero value of a type, including the fields that are always serialized.
#[doc(hidden)]
pub fn zero(schema: &Schema, tree: &mut Tree, at: NodeId, of: TypeId) {
    match schema.shape(of) {
        Shape::String => tree.replace(at, ""),
        Shape::Int32 | Shape::Int64 | Shape::Double | Shape::IntOrString => tree.replace(at, 0),
        Shape::Bool => tree.replace(at, false),
        Shape::Quantity { .. } => tree.replace(at, "0"),
        Shape::Duration => tree.replace(at, "0s"),
        Shape::Struct { .. } => {
            tree.replace(at, Value::Object);
            for field in schema.fields(of).iter().filter(|field| field.always) {
                zero_field(schema, tree, at, field);
            }
        }
        _ => tree.replace(at, ()),
    }
}

fn zero_field(schema: &Schema, tree: &mut Tree, parent: NodeId, field: &Field) {
    let at = tree.set(parent, &field.name, ());
    if !field.pointer {
        zero(schema, tree, at, field.of);
    }
}

struct Walk<'a> {
    schema: &'a Schema,
    words: MessageStyle,
    /// The paths of unknown fields, each with the offset of its key in the text.
    problems: Vec<(u32, String)>,
    path: Vec<Step<'a>>,
    /// A reused buffer for the fields to remove.
    unknown: Vec<NodeId>,
    /// Fields that are always written may grow the tree up to this many nodes.
    max_nodes: usize,
    /// If set, fields of a wrong type are removed and counted instead of being an error.
    dropped: Option<usize>,
    /// Whether the walk has ended at a limit. See [`DecodeError::is_limit`].
    is_over_limit: bool,
}

#[derive(Clone, Copy)]
enum Step<'a> {
    /// A known field, and the struct it is in.
    Field(&'a Field, TypeId),
    Key(NodeId),
    Item(usize),
}

impl<'a> Walk<'a> {
    fn new(schema: &'a Schema, words: MessageStyle, tree: &Tree) -> Self {
        Self {
            schema,
            words,
            problems: Vec::new(),
            path: Vec::with_capacity(16),
            unknown: Vec::new(),
            max_nodes: tree.node_count() + MAX_VALUES,
            dropped: None,
            is_over_limit: false,
        }
    }

    /// Checks one value and brings it to its normal form. `null` becomes the type's zero.
    #[inline(always)]
    fn value(
        &mut self,
        tree: &mut Tree,
        at: NodeId,
        of: TypeId,
        field: Option<&'a Field>,
    ) -> Result<(), String> {
        if !self.is_normal(tree, at, of) {
            self.normalize(tree, at, of, field)?;
            self.schema.set_passed(Pass::Decode, of, tree, at);
        }
        Ok(())
    }

    /// Returns whether a value is known to be normal. For `null` that depends on its field.
    #[inline]
    fn is_normal(&self, tree: &Tree, at: NodeId, of: TypeId) -> bool {
        match tree.kind(at) {
            Form::Null => false,
            Form::String if matches!(self.schema.shape(of), Shape::String) => true,
            _ => self.schema.has_passed(Pass::Decode, of, tree, at),
        }
    }

    fn normalize(
        &mut self,
        tree: &mut Tree,
        at: NodeId,
        of: TypeId,
        field: Option<&'a Field>,
    ) -> Result<(), String> {
        if tree.node_count() > self.max_nodes {
            self.is_over_limit = true;
            return Err(format!(
                "too many JSON values with the required fields, limit is {MAX_VALUES}"
            ));
        }
        let form = tree.kind(at);
        if form == Form::Null {
            // Go keeps a nil member of a map or list, which typed Rust clients cannot decode.
            match (field, self.schema.shape(of)) {
                (Some(field), _) if field.pointer => {}
                (None, Shape::Bytes) => tree.replace(at, ""),
                (None, Shape::List { .. }) => tree.replace(at, Value::Array),
                (None, Shape::Any) if self.is_union(of) => tree.replace(at, Value::Object),
                _ => zero(self.schema, tree, at, of),
            }
            return Ok(());
        }
        match (self.schema.shape(of), form) {
            (Shape::String, Form::String) | (Shape::Bool, Form::Bool) => Ok(()),
            (Shape::Double, Form::Number) => {
                let value = tree.f64(at).filter(|value| value.is_finite());
                let normal = float_text(value.ok_or_else(|| self.mismatch(&number(tree, at), of))?);
                tree.replace_json(at, normal.as_bytes())
                    .map_err(|error| error.to_string())
            }
            (Shape::Any, _) if self.is_union(of) => self.union(tree, at, of),
            (Shape::Raw, _)
                if self
                    .schema
                    .get(of)
                    .name
                    .ends_with(".CustomResourceSubresourceStatus") =>
            {
                match form {
                    // OpenAPI describes this empty struct like an object with any content.
                    Form::Object => self.object(tree, at, of),
                    _ => Err(self.mismatch(word(form), of)),
                }
            }
            (Shape::Any | Shape::Raw, _) => Ok(()),
            (Shape::Int32, Form::Number) => match tree.i64(at) {
                Some(n) if i32::try_from(n).is_ok() => Ok(()),
                _ => Err(self.mismatch(&number(tree, at), of)),
            },
            (Shape::Int64, Form::Number) => match tree.i64(at) {
                Some(_) => Ok(()),
                None => Err(self.mismatch(&number(tree, at), of)),
            },
            (Shape::Quantity { thousandths }, Form::String | Form::Number) => {
                let normal = normal_quantity(tree, at, *thousandths)
                    .inspect_err(|error| self.is_over_limit = error.is_limit());
                if let Some(normal) = normal.map_err(|error| error.to_string())? {
                    tree.replace(at, &*normal);
                }
                Ok(())
            }
            (Shape::Quantity { .. }, _) => Err(quantity::FORMAT.to_owned()),
            (Shape::IntOrString, Form::String) => Ok(()),
            (Shape::IntOrString, Form::Number)
                if tree.i64(at).is_some_and(|n| i32::try_from(n).is_ok()) =>
            {
                Ok(())
            }
            (Shape::IntOrString, _) => Err(format!(
                "json: cannot unmarshal {} into Go value of type int32",
                number(tree, at)
            )),
            (shape @ (Shape::Time | Shape::MicroTime), Form::String) => {
                let text = tree.str(at).unwrap_or_default();
                let normal = time::decode(&text, *shape == Shape::MicroTime)
                    .inspect_err(|error| self.is_over_limit = error.is_limit);
                if let Some(normal) = normal.map_err(|error| error.message)? {
                    tree.replace(at, &*normal);
                }
                Ok(())
            }
            (Shape::Time | Shape::MicroTime | Shape::Duration, _) if form != Form::String => {
                Err(format!(
                    "json: cannot unmarshal {} into Go value of type string",
                    word(form)
                ))
            }
            (Shape::Duration, _) => {
                let text = tree.str(at).unwrap_or_default();
                let normal = time::normal_duration(&text)?;
                tree.replace(at, &*normal);
                Ok(())
            }
            (Shape::Bytes, Form::String) => {
                if let Some(normal) = normal_base64(&tree.str(at).unwrap_or_default())? {
                    tree.replace(at, &normal);
                }
                Ok(())
            }
            (Shape::Bytes, Form::Array) => {
                let byte = |item| u8::try_from(tree.i64(item)?).ok();
                let bytes: Option<Vec<u8>> = tree.items(at).map(byte).collect();
                let bytes = bytes.ok_or_else(|| self.mismatch(word(form), of))?;
                tree.replace(at, &STANDARD.encode(bytes));
                Ok(())
            }
            (Shape::Either { object }, Form::Object) => self.value(tree, at, *object, None),
            (Shape::Either { object }, Form::Array) => {
                let items: Vec<_> = tree
                    .items(at)
                    .filter(|item| tree.kind(*item) == Form::Object)
                    .collect();
                items
                    .into_iter()
                    .try_for_each(|item| self.value(tree, item, *object, None))
            }
            (Shape::Either { .. }, _) => Ok(()),
            (Shape::Struct { .. }, Form::Object) => self.object(tree, at, of),
            (Shape::Map { value, .. }, Form::Object) => {
                self.check_entries(tree, at, *value)?;
                let mut next = tree.first(at);
                while let Some(child) = next {
                    self.path.push(Step::Key(child));
                    self.value(tree, child, *value, None)?;
                    self.path.pop();
                    next = tree.next(child);
                }
                Ok(())
            }
            (Shape::List { item, .. }, Form::Array) => {
                let mut next = tree.first(at);
                let mut index = 0;
                while let Some(child) = next {
                    self.path.push(Step::Item(index));
                    self.value(tree, child, *item, None)?;
                    self.path.pop();
                    next = tree.next(child);
                    index += 1;
                }
                Ok(())
            }
            _ => Err(self.mismatch(word(form), of)),
        }
    }

    /// Bounds the maps that later stages compare key by key. A map at the top, such as the `data`
    /// of a ConfigMap, is not one of them.
    fn check_entries(&mut self, tree: &Tree, map: NodeId, value: TypeId) -> Result<(), String> {
        let limit = match self.schema.shape(value) {
            Shape::Quantity { .. } => limit_values::MAX_RESOURCES,
            Shape::String if self.path.len() > 1 => limit_values::MAX_MAP_ENTRIES,
            _ => return Ok(()),
        };
        let count = tree.len(map);
        if count <= limit || self.dropped.is_some() {
            return Ok(());
        }
        let path = self.path_text(tree);
        self.is_over_limit = true;
        Err(format!("{path} has {count} entries, limit is {limit}"))
    }

    /// Returns whether a type is one of `JSONSchemaPropsOr{Array,Bool,StringArray}`.
    fn is_union(&self, of: TypeId) -> bool {
        self.schema.get(of).name.contains(".JSONSchemaPropsOr")
    }

    /// Checks a schema inside a schema, or the alternative that its field allows.
    fn union(&mut self, tree: &mut Tree, at: NodeId, of: TypeId) -> Result<(), String> {
        let enclosing = self.path.iter().rev().find_map(|step| match step {
            Step::Field(_, parent) => Some(*parent),
            _ => None,
        });
        let Some(props) = enclosing else {
            return Ok(());
        };
        let alternative = self.schema.get(of).name.rsplit("PropsOr").next();
        let items: Vec<NodeId> = tree.items(at).collect();
        let reported = self.problems.len();
        match (tree.kind(at), alternative.unwrap_or_default()) {
            (Form::Object, _) => self.object(tree, at, props)?,
            (Form::Bool, "Bool") => {}
            (_, "Bool") => return Err("boolean or JSON schema expected".to_owned()),
            (Form::Array, "Array") => {
                for item in items {
                    self.value(tree, item, props, None)?;
                }
            }
            (Form::Array, _) if items.iter().all(|item| tree.kind(*item) == Form::String) => {}
            // Go ignores a scalar here, and validation then rejects `dependencies` as a whole.
            (form, "StringArray") if form != Form::Array => tree.replace(at, Value::Object),
            (form, _) => return Err(self.mismatch(word(form), of)),
        }
        // Go decodes these types on their own, which is never strict.
        self.problems.truncate(reported);
        Ok(())
    }

    fn object(&mut self, tree: &mut Tree, at: NodeId, of: TypeId) -> Result<(), String> {
        let schema = self.schema;
        let kept = self.unknown.len();
        let mut always_count = 0;
        let mut next = tree.first(at);
        while let Some(child) = next {
            next = tree.next(child);
            let Some(field) = schema.field_at(of, tree, child) else {
                if self.problems.len() < MAX_PROBLEMS {
                    self.path.push(Step::Key(child));
                    let path = self.path_text(tree);
                    self.problems.push((tree.key_place(child).0, path));
                    self.path.pop();
                }
                self.unknown.push(child);
                continue;
            };
            if !self.is_normal(tree, child, field.of) {
                let (level, pending) = (self.path.len(), self.unknown.len());
                self.path.push(Step::Field(field, of));
                let checked = self.value(tree, child, field.of, Some(field));
                self.path.truncate(level);
                if let Err(error) = checked {
                    *self.dropped.as_mut().ok_or(error)? += 1;
                    self.unknown.truncate(pending);
                    self.unknown.push(child);
                    continue;
                }
            }
            always_count += u32::from(field.always);
            let gone = if field.pointer {
                tree.is_null(child)
            } else {
                tree.is_zero(child)
            };
            if gone && !field.always {
                self.unknown.push(child);
            }
        }
        if self.unknown.len() > kept {
            let mut gone = self.unknown.drain(kept..).peekable();
            tree.retain(at, |_, child| gone.next_if_eq(&child).is_none());
        }
        if always_count == schema.get(of).always_count {
            return Ok(());
        }
        for field in schema.fields(of).iter().filter(|field| field.always) {
            if tree.get_hashed(at, field.hash, &field.name).is_none() {
                zero_field(schema, tree, at, field);
            }
        }
        Ok(())
    }

    /// Formats a type error, such as `json: cannot unmarshal string into Go struct field
    /// PodSpec.spec.hostPID of type bool`.
    fn mismatch(&self, found: &str, of: TypeId) -> String {
        if self.words == MessageStyle::Unstructured {
            let found = match found {
                "number" => "int64",
                "object" => "map",
                "array" => "slice",
                number if number.starts_with("number ") => "float64",
                other => other,
            };
            return match self.schema.shape(of) {
                Shape::Struct { .. } => format!("cannot restore struct from: {found}"),
                Shape::Map { .. } => format!("cannot restore map from {found}"),
                Shape::List { .. } => format!("cannot restore slice from {found}"),
                Shape::String if found == "int64" => {
                    format!("cannot convert {found} to {}", self.schema.go_name(of))
                }
                _ => format!("unrecognized type: {}", self.schema.go_name(of)),
            };
        }
        let fields = self.path.iter().filter_map(|step| match step {
            Step::Field(field, parent) => Some((*field, *parent)),
            _ => None,
        });
        let fields: Vec<_> = fields.collect();
        let Some((field, parent)) = fields.last() else {
            return format!(
                "json: cannot unmarshal {found} into Go value of type {}",
                self.schema.go_name(of)
            );
        };
        let names: Vec<&str> = fields.iter().map(|(field, _)| &*field.name).collect();
        let parent = self.schema.go_name(*parent);
        let parent = parent.rsplit('.').next().unwrap_or_default();
        // The name of a list's item or a map's value follows from that of the list or map.
        let outside = self
            .path
            .iter()
            .rev()
            .take_while(|step| !matches!(step, Step::Field(..)))
            .count();
        let go = field.go.as_deref().and_then(|go| {
            (0..outside).try_fold(go, |go, _| match go.strip_prefix("map[") {
                Some(rest) => rest.split_once(']').map(|(_, value)| value),
                None => go.strip_prefix("[]"),
            })
        });
        let of = go.map_or_else(|| self.schema.go_name(of), str::to_owned);
        format!(
            "json: cannot unmarshal {found} into Go struct field {parent}.{} of type {of}",
            names.join(".")
        )
    }

    fn path_text(&self, tree: &Tree) -> String {
        let mut text = String::new();
        for step in &self.path {
            let name = match step {
                Step::Field(field, _) => &*field.name,
                Step::Key(at) => tree.key(*at),
                Step::Item(index) => {
                    text.push_str(&format!("[{index}]"));
                    continue;
                }
            };
            if !text.is_empty() {
                text.push('.');
            }
            text.push_str(name);
        }
        limit_values::abridged(&text, MAX_PATH_BYTES).into_owned()
    }
}

/// Returns the normal form of a quantity; `None` if it is written so already.
fn normal_quantity(tree: &Tree, at: NodeId, thousandths: bool) -> Result<Option<String>, Error> {
    let text = tree
        .str(at)
        .or_else(|| tree.number(at).map(Into::into))
        .unwrap_or_default();
    // Most quantities have up to three digits, which no larger suffix can shorten.
    let (digits, suffix) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let is_short = (1..=3).contains(&digits.len()) && !digits.starts_with('0');
    if is_short && matches!(suffix, "" | "m" | "Mi" | "Gi") && tree.kind(at) == Form::String {
        return Ok(None);
    }
    let normal = quantity::canonicalize(text.trim())?;
    if thousandths && let Some(rounded) = quantity::rounded(text.trim()) {
        return Ok(Some(rounded));
    }
    let same = tree.number(at).is_none() && normal == text;
    Ok((!same).then(|| normal.into_owned()))
}

/// Returns the word that Go's JSON decoder uses for a JSON type.
#[doc(hidden)]
pub fn word(form: Form) -> &'static str {
    match form {
        Form::Null => "null",
        Form::Bool => "bool",
        Form::Number => "number",
        Form::String => "string",
        Form::Array => "array",
        Form::Object | Form::Raw => "object",
    }
}

fn number(tree: &Tree, at: NodeId) -> String {
    match tree.number(at) {
        Some(number) => format!("number {number}"),
        None => word(tree.kind(at)).to_owned(),
    }
}

fn unknown_field(path: &str) -> String {
    format!("unknown field {}", go_quote(path))
}
