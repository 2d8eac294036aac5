//! The value validations of a schema, compiled.

mod number;
mod walk;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::format::{self, Format};
use super::pattern::{Pattern, Patterns};
use crate::status::FieldError;
use crate::tree::{Kind as Form, NodeId, Tree};

use walk::Walk;

/// The validations that a schema applies to a value.
#[derive(Debug, Clone, Default)]
pub(super) struct Check {
    types: Vec<String>,
    nullable: bool,
    format: String,
    string_format: Option<Format>,
    values: Vec<Tree>,
    pattern: Option<Arc<Pattern>>,
    minimum: Option<Box<Bound>>,
    maximum: Option<Box<Bound>>,
    multiple: Option<Box<Bound>>,
    length: Count,
    item_count: Count,
    field_count: Count,
    unique: bool,
    required: Vec<String>,
    fields: BTreeMap<String, Box<Check>>,
    others: Option<Box<Check>>,
    /// `additionalProperties: false`
    closed: bool,
    items: Option<Box<Check>>,
    /// The fields that identify an item, if this is a list of type map.
    keys: Vec<String>,
    all: Vec<Check>,
    any: Vec<Check>,
    one: Vec<Check>,
    not: Option<Box<Check>>,
    embedded: bool,
}

/// A number in a schema.
#[derive(Debug, Clone)]
struct Bound {
    value: f64,
    shown: String,
    exclusive: bool,
}

/// The minimum and maximum number of characters, items or fields.
#[derive(Debug, Clone, Copy, Default)]
struct Count {
    min: Option<i64>,
    max: Option<i64>,
}

impl Check {
    pub(super) fn read(tree: &Tree, at: NodeId, patterns: &mut Patterns) -> Self {
        let get = |name: &str| tree.get(at, name).filter(|at| !tree.is_null(*at));
        let text = |name| tree.field_str(at, name).unwrap_or_default().into_owned();
        let flag = |name| get(name).and_then(|at| tree.bool(at)).unwrap_or(false);
        let bound = |name, exclusive| {
            let at = get(name)?;
            Some(Box::new(Bound {
                value: tree.f64(at)?,
                shown: tree.number(at)?.to_owned(),
                exclusive,
            }))
        };
        let count = |min, max| Count {
            min: get(min).and_then(|at| tree.i64(at)),
            max: get(max).and_then(|at| tree.i64(at)),
        };
        let list = |name| get(name).into_iter().flat_map(|at| tree.items(at));
        let texts = |name| {
            let texts = list(name).filter_map(|at| tree.str(at));
            texts.map(String::from).collect()
        };
        let inner = |name, patterns: &mut Patterns| {
            let at = get(name).filter(|at| tree.kind(*at) == Form::Object)?;
            Some(Box::new(Self::read(tree, at, patterns)))
        };
        let each = |name, patterns: &mut Patterns| {
            let checks = list(name).map(|at| Self::read(tree, at, patterns));
            checks.collect()
        };
        let types = match text("type") {
            _ if flag("x-kubernetes-int-or-string") => vec!["integer".into(), "string".into()],
            of if of.is_empty() => Vec::new(),
            of => vec![of],
        };
        let value = |at| {
            let mut value = Tree::object();
            let root = value.root();
            value.replace_with(root, tree, at);
            value
        };
        let pattern = tree.field_str(at, "pattern");
        Self {
            types,
            nullable: flag("nullable"),
            format: text("format"),
            string_format: format::find(&text("format")),
            values: list("enum").map(value).collect(),
            pattern: pattern.map(|source| patterns.get(&source)),
            minimum: bound("minimum", flag("exclusiveMinimum")),
            maximum: bound("maximum", flag("exclusiveMaximum")),
            multiple: bound("multipleOf", false),
            length: count("minLength", "maxLength"),
            item_count: count("minItems", "maxItems"),
            field_count: count("minProperties", "maxProperties"),
            unique: flag("uniqueItems"),
            required: texts("required"),
            fields: get("properties")
                .into_iter()
                .flat_map(|at| tree.fields(at))
                .map(|(name, at)| (name.to_owned(), Box::new(Self::read(tree, at, patterns))))
                .collect(),
            others: inner("additionalProperties", patterns),
            closed: get("additionalProperties").and_then(|at| tree.bool(at)) == Some(false),
            items: inner("items", patterns),
            keys: texts("x-kubernetes-list-map-keys"),
            all: each("allOf", patterns),
            any: each("anyOf", patterns),
            one: each("oneOf", patterns),
            not: inner("not", patterns),
            embedded: flag("x-kubernetes-embedded-resource"),
        }
    }

    /// Checks an object, or only its status. A value that equals its counterpart in `old` passes.
    pub(super) fn check(&self, status: bool, old: Option<&Tree>, new: &Tree) -> Vec<FieldError> {
        let old = old.map(|old| (old, old.root()));
        if !status {
            return Walk::run(new, "", self, old, new.root());
        }
        let old = old.and_then(|(tree, root)| Some((tree, tree.get(root, "status")?)));
        match (self.fields.get("status"), new.path(&["status"])) {
            (Some(check), Some(at)) => Walk::run(new, "status", check, old, at),
            _ => Vec::new(),
        }
    }
}

/// Checks a default against its schema, both parts of a definition. `path` is that of the default.
pub(crate) fn check_default(
    tree: &Tree,
    schema: NodeId,
    value: NodeId,
    path: &str,
    patterns: &mut Patterns,
) -> Vec<FieldError> {
    let check = Check::read(tree, schema, patterns);
    Walk::run(tree, path, &check, None, value)
}
