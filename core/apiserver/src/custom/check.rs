//! The validations of a schema, compiled.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/validation/validation.go`.

mod extensions;
mod number;
mod place;
mod rules;
mod walk;

pub(super) use extensions::{duplicates, embedded_below};
pub(super) use place::{NO_FIELD, Path, Place};
pub(super) use rules::rules;
pub(super) use walk::values;

use super::{
    json::Json,
    rule::RuleSet,
    structure::{EMBEDDED, INT_OR_STRING, RULES, list_kind},
};
use luthier_cel::{
    Declaration,
    formats::{self, Format},
    pattern::{Pattern, Patterns},
};
use luthier_object::{
    schema::ListKind,
    tree::{Tree, hash},
};
use std::sync::Arc;

/// The keywords that [`Limits`] has.
const LIMITS: [&str; 17] = [
    "allOf",
    "anyOf",
    "enum",
    "format",
    "maxItems",
    "maxLength",
    "maxProperties",
    "maximum",
    "minItems",
    "minLength",
    "minProperties",
    "minimum",
    "multipleOf",
    "not",
    "oneOf",
    "pattern",
    "uniqueItems",
];

/// The validations that a schema applies to a value.
#[derive(Default)]
pub(super) struct Check {
    /// The allowed types, separated by commas; empty for any.
    types: Box<str>,
    nullable: bool,
    required: Box<[String]>,
    /// The properties, sorted by the hash of their names.
    fields: Box<[(u32, Box<str>, Check)]>,
    pub(super) others: Option<Box<Check>>,
    /// `additionalProperties: false`
    closed: bool,
    pub(super) items: Option<Box<Check>>,
    /// The type of a list that is a set or a map.
    list: Option<ListKind>,
    embedded: bool,
    limits: Option<Box<Limits>>,
    pub(super) rules: Option<Box<RuleSet>>,
    /// Whether this schema or one below it has `rules`, `list` or `embedded`. The pass for each of
    /// these skips all other schemas.
    pub(super) has_rules: bool,
    has_lists: bool,
    has_embedded: bool,
}

/// The keywords that most schemas lack.
struct Limits {
    /// Empty if the format means nothing for the type.
    format: String,
    string_format: Option<Format>,
    /// The array `enum`.
    values: Option<Box<Tree>>,
    pattern: Option<Arc<Pattern>>,
    minimum: Option<Bound>,
    maximum: Option<Bound>,
    multiple: Option<f64>,
    length: Count,
    item_count: Count,
    field_count: Count,
    unique: bool,
    all: Box<[Check]>,
    any: Box<[Check]>,
    one: Box<[Check]>,
    not: Option<Box<Check>>,
}

#[derive(Clone, Copy)]
struct Bound {
    value: f64,
    exclusive: bool,
}

/// The minimum and maximum number of characters, items or fields.
#[derive(Clone, Copy)]
struct Count {
    min: i64,
    max: i64,
}

impl Check {
    /// Compiles `openAPIV3Schema`.
    pub(super) fn new(schema: Json<'_>, patterns: &mut Patterns) -> Self {
        let declaration = schema
            .get(RULES)
            .map(|_| Declaration::from_openapi(schema.tree, schema.at, true));
        Self::read(schema, declaration.as_ref(), patterns)
    }

    pub(super) fn field(&self, name: &str) -> Option<&Self> {
        self.field_hashed(hash(name.as_bytes()), name)
    }

    fn field_hashed(&self, hash: u32, name: &str) -> Option<&Self> {
        let start = self.fields.partition_point(|field| field.0 < hash);
        let mut same_hash = self.fields[start..]
            .iter()
            .take_while(|field| field.0 == hash);
        same_hash
            .find(|field| &*field.1 == name)
            .map(|field| &field.2)
    }

    /// Compiles a schema. `inherited` is its CEL type, if a schema above it has rules.
    fn read(
        schema: Json<'_>,
        inherited: Option<&Arc<Declaration>>,
        patterns: &mut Patterns,
    ) -> Self {
        let declare = |_| Declaration::from_openapi(schema.tree, schema.at, schema.flag(EMBEDDED));
        let declaration = inherited
            .cloned()
            .or_else(|| schema.get(RULES).map(declare));
        let of = declaration.as_ref();
        let mut fields = Vec::from_iter(schema.children("properties").map(|property| {
            let name = property.key();
            let check = Self::read(property, of.and_then(|of| of.property(name)), patterns);
            (hash(name.as_bytes()), Box::from(name), check)
        }));
        fields.sort_unstable_by_key(|field| field.0);
        let mut inner = |name, of| {
            schema
                .object(name)
                .map(|inner| Box::new(Self::read(inner, of, patterns)))
        };
        let others = inner("additionalProperties", of.and_then(|of| of.values()));
        let items = inner("items", of.and_then(|of| of.items()));
        let below = |has: fn(&Self) -> bool| {
            fields
                .iter()
                .map(|field| &field.2)
                .chain(others.as_deref())
                .chain(items.as_deref())
                .any(has)
        };
        let rules = schema
            .get(RULES)
            .and(of)
            .map(|of| Box::new(RuleSet::compile(schema, of)));
        let list = Some(list_kind(schema)).filter(|list| *list != ListKind::Atomic);
        let mut keywords = schema.tree.fields(schema.at);
        let has_limits = keywords.any(|(keyword, _)| LIMITS.contains(&keyword));
        Self {
            types: if schema.flag(INT_OR_STRING) {
                "integer,string".into()
            } else {
                schema.text("type").into()
            },
            nullable: schema.flag("nullable"),
            required: schema.texts("required").into(),
            closed: schema.bool("additionalProperties") == Some(false),
            embedded: schema.flag(EMBEDDED),
            limits: has_limits.then(|| Box::new(Limits::read(schema, patterns))),
            has_rules: rules.is_some() || below(|check| check.has_rules),
            has_lists: list.is_some() || below(|check| check.has_lists),
            has_embedded: schema.flag(EMBEDDED) || below(|check| check.has_embedded),
            fields: fields.into(),
            others,
            items,
            list,
            rules,
        }
    }
}

impl Limits {
    fn read(schema: Json<'_>, patterns: &mut Patterns) -> Self {
        let number = |name| schema.tree.f64(schema.get(name)?.at);
        let bound = |name, exclusive| {
            Some(Bound {
                value: number(name)?,
                exclusive: schema.flag(exclusive),
            })
        };
        let count = |min, max| Count {
            min: schema.integer(min).unwrap_or(0),
            max: schema.integer(max).unwrap_or(i64::MAX),
        };
        let [all, any, one] = ["allOf", "anyOf", "oneOf"].map(|name| {
            schema
                .children(name)
                .map(|inner| Check::read(inner, None, patterns))
                .collect()
        });
        let mut format = schema.text("format").into_owned();
        if !formats::is_known_format(&schema.text("type"), &format) {
            format.clear();
        }
        let values = schema
            .get("enum")
            .filter(|values| !schema.tree.is_empty(values.at));
        Self {
            string_format: formats::find(&format),
            format,
            values: values.map(|values| Box::new(values.to_tree())),
            pattern: schema
                .get("pattern")
                .map(|_| patterns.get(&schema.text("pattern"))),
            minimum: bound("minimum", "exclusiveMinimum"),
            maximum: bound("maximum", "exclusiveMaximum"),
            multiple: number("multipleOf"),
            length: count("minLength", "maxLength"),
            item_count: count("minItems", "maxItems"),
            field_count: count("minProperties", "maxProperties"),
            unique: schema.flag("uniqueItems"),
            all,
            any,
            one,
            not: schema
                .object("not")
                .map(|not| Box::new(Check::read(not, None, patterns))),
        }
    }
}
