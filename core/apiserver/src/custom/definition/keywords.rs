//! Validates the keywords of each schema, and rejects unsupported ones.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/validation/validation.go`.

use super::{
    junctors,
    rules::{self, Costs},
    schema::require,
};
use crate::{
    custom::{
        check::Check,
        json::Json,
        structure::{EMBEDDED, IMPLIED, LIST_KEYS, LIST_TYPE, MAP_TYPE, PRESERVES},
    },
    validation::{Errors, Field},
};
use luthier_object::tree::Kind as Form;
use std::collections::{BTreeMap, BTreeSet};

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
pub(super) const UNSUPPORTED: [&str; 7] = [
    "$schema",
    "id",
    "additionalItems",
    "patternProperties",
    "definitions",
    "dependencies",
    "$ref",
];

/// The facts about a schema that follow from those above it.
#[derive(Clone, Copy, Default)]
pub(super) struct Scope<'a> {
    /// The compiled schema; `None` if its rules are not to be checked.
    pub(super) check: Option<&'a Check>,
    /// The most values that one object can have for this schema; `None` if that is unbounded.
    pub(super) cardinality: Option<u64>,
    /// The outermost list above it whose items have no old value.
    pub(super) uncorrelated: Option<&'a Field<'a>>,
    is_root: bool,
    /// Whether it is in `apiVersion`, `kind` or `metadata` of a resource.
    is_implied: bool,
    /// The place that rules out defaults, in two parts of a message.
    without_defaults: Option<(&'a str, &'a str)>,
}

/// Returns a keyword of this schema that no structural schema can have.
pub(super) fn unsupported(schema: Json<'_>) -> Option<&str> {
    let tree = schema.tree;
    let found = tree
        .fields(schema.at)
        .find(|(keyword, value)| match *keyword {
            "items" => tree.items(*value).next().is_some(),
            PRESERVES => tree.bool(*value) == Some(false),
            keyword => UNSUPPORTED.contains(&keyword),
        });
    found.map(|(keyword, _)| keyword)
}

pub(super) fn validate(
    root: &Field<'_>,
    check: Option<&Check>,
    costs: &mut Costs,
    errors: &mut Errors,
) {
    walk(
        root,
        Scope {
            check,
            cardinality: Some(1),
            is_root: true,
            ..Scope::default()
        },
        costs,
        errors,
    );
}

fn walk(schema: &Field<'_>, scope: Scope<'_>, costs: &mut Costs, errors: &mut Errors) {
    if schema.kind() != Some(Form::Object) {
        return;
    }
    let count = errors.0.len();
    own_keywords(schema, scope, errors);
    let (additional, items) = (schema.get("additionalProperties"), schema.get("items"));
    let elements = match &*schema.get("type").text() {
        "array" => schema.get("maxItems").number(),
        "object" if additional.exists() => schema.get("maxProperties").number(),
        _ => Some(1),
    };
    let cardinality = scope
        .cardinality
        .zip(elements)
        .map(|(outer, own)| outer.saturating_mul(own.max(0) as u64));
    let inner = Scope {
        check: None,
        cardinality,
        is_root: false,
        ..scope
    };

    let mut values = Scope {
        check: scope.check.and_then(|check| check.others.as_deref()),
        ..inner
    };
    if scope.is_implied {
        values.without_defaults =
            Some(("inside additionalProperties applying to", "object metadata"));
    }
    walk(&additional, values, costs, errors);
    for (name, property) in schema.get("properties").entries() {
        let mut inner = Scope {
            check: scope.check.and_then(|check| check.field(name)),
            ..inner
        };
        if IMPLIED.contains(&name) {
            inner.is_implied |= scope.is_root || schema.get(EMBEDDED).flag();
            if scope.is_root {
                inner.without_defaults = Some(("in top-level", name));
            }
        }
        walk(&property, inner, costs, errors);
    }
    junctors::each(schema, false, &mut |alternative| {
        walk(alternative, inner, costs, errors);
    });
    let mut inner = Scope {
        check: scope.check.and_then(|check| check.items.as_deref()),
        ..inner
    };
    if schema.get(LIST_TYPE).text() != "map" {
        inner.uncorrelated = inner.uncorrelated.or(Some(schema));
    }
    walk(&items, inner, costs, errors);

    map_type(schema, errors);
    list_type(schema, errors);
    rules::validate_form(schema, errors);
    if errors.0.len() == count {
        costs.add(schema, scope);
    }
}

fn own_keywords(schema: &Field<'_>, scope: Scope<'_>, errors: &mut Errors) {
    let [of, default, items, unique, additional, embedded, open] = [
        "type",
        "default",
        "items",
        "uniqueItems",
        "additionalProperties",
        EMBEDDED,
        PRESERVES,
    ]
    .map(|keyword| schema.get(keyword));
    if !of.is_empty() && !TYPES.contains(&&*of.text()) {
        errors.not_supported(&of, &TYPES);
    }
    if let Some((place, name)) = scope.without_defaults.filter(|_| default.exists()) {
        errors.forbidden(&default, format!("must not be set {place} {name}"));
    }
    // `$schema` is reported for the schema as a whole.
    for keyword in UNSUPPORTED[1..]
        .iter()
        .filter(|keyword| schema.get(keyword).exists())
    {
        errors.forbidden(&schema.get(keyword), format!("{keyword} is not supported"));
    }
    if of.text() == "null" {
        errors.forbidden(
            &of,
            "type cannot be set to null, use nullable as an alternative",
        );
    }
    if items.items().next().is_some() {
        errors.forbidden(&items, "items must be a schema object and not an array");
    }
    if scope.is_implied && embedded.flag() {
        errors.forbidden(&embedded, "must not be used inside of resource meta");
    }
    if unique.flag() {
        errors.forbidden(
            &unique,
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic",
        );
    }
    if additional.exists() && !additional.flag() && !schema.get("properties").is_empty() {
        errors.forbidden(
            &additional,
            "additionalProperties and properties are mutual exclusive",
        );
    }
    if open.exists() && !open.flag() {
        errors.invalid(&open, "must be true or undefined");
    }
}

fn map_type(schema: &Field<'_>, errors: &mut Errors) {
    let map = schema.get(MAP_TYPE);
    if map.exists() {
        require(
            &schema.get("type"),
            "object",
            "x-kubernetes-map-type is specified",
            errors,
        );
        if !matches!(&*map.text(), "atomic" | "granular") {
            errors.not_supported(&map, &["atomic", "granular"]);
        }
    }
}

fn list_type(schema: &Field<'_>, errors: &mut Errors) {
    let (list, items) = (schema.get(LIST_TYPE), schema.get("items"));
    if !schema.get(LIST_KEYS).is_empty() {
        require(
            &list,
            "map",
            "x-kubernetes-list-map-keys is non-empty",
            errors,
        );
    }
    if !list.exists() {
        return;
    }
    require(
        &schema.get("type"),
        "array",
        "x-kubernetes-list-type is specified",
        errors,
    );
    match &*list.text() {
        "atomic" => return,
        "set" => {
            let inner = match &*items.get("type").text() {
                "array" => Some(items.get(LIST_TYPE)).filter(Field::exists),
                "object" => Some(items.get(MAP_TYPE)),
                _ => None,
            };
            if let Some(inner) = inner.filter(|inner| inner.text() != "atomic") {
                let why = "must be atomic as item of a list with x-kubernetes-list-type=set";
                errors.invalid_as(&inner, inner.shown_or_null(), why);
            }
        }
        "map" => list_keys(&schema.get(LIST_KEYS), &items, errors),
        _ => return errors.not_supported(&list, &["atomic", "set", "map"]),
    }
    if items.get("nullable").flag() {
        errors.forbidden(
            &items.get("nullable"),
            format!("cannot be nullable when {LIST_TYPE} is {}", list.text()),
        );
    }
}

fn list_keys(keys: &Field<'_>, items: &Field<'_>, errors: &mut Errors) {
    const IS_MAP: &str = "x-kubernetes-list-type is map";
    const IS_KEY: &str = "this property is in x-kubernetes-list-map-keys, so it";
    if keys.is_empty() {
        errors.required(keys, &format!("must not be empty if {IS_MAP}"));
    }
    match items.kind() {
        None => return errors.required(items, &format!("must have a schema if {IS_MAP}")),
        Some(Form::Array) => {
            return errors.invalid(items, format!("must only have a single schema if {IS_MAP}"));
        }
        _ if items.get("type").text() != "object" => {
            return errors.invalid(
                &items.get("type"),
                format!("must be object if parent array's {IS_MAP}"),
            );
        }
        _ => {}
    }
    let (properties, required) = (items.get("properties"), items.get("required"));
    let (properties, required) = (
        BTreeMap::from_iter(properties.entries()),
        BTreeSet::from_iter(required.texts()),
    );
    let mut seen = BTreeSet::new();
    for name in keys.texts() {
        if !seen.insert(name.clone()) {
            errors.invalid(keys, "must not contain duplicate entries");
        }
        let Some(property) = properties.get(&*name) else {
            errors.invalid(keys, "entries must all be names of item properties");
            continue;
        };
        let [of, default, nullable] =
            ["type", "default", "nullable"].map(|keyword| property.get(keyword));
        if matches!(&*of.text(), "array" | "object") {
            errors.invalid(
                &of,
                format!("must be a scalar type if parent array's {IS_MAP}"),
            );
        }
        if !default.exists() && !required.contains(&name) {
            errors.required(
                &default,
                &format!("{IS_KEY} must have a default or be a required property"),
            );
        }
        if nullable.flag() {
            errors.forbidden(&nullable, format!("{IS_KEY} cannot be nullable"));
        }
    }
}
