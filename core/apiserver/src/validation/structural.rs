//! Validates that a custom resource's schema is structural: every value has a type, so that fields
//! can be pruned, defaulted and merged.

mod junctors;
mod keywords;

use super::field::{Errors, Field};
use crate::custom::{self, Patterns};
use crate::limits::MAX_CAUSES;
use crate::tree::Kind as Form;

/// Keywords that the root cannot have with a status subresource, whose writes are checked against
/// the schema of `status` alone.
const NOT_WITH_STATUS: [&str; 15] = [
    "additionalProperties",
    "allOf",
    "anyOf",
    "default",
    "enum",
    "maxProperties",
    "minProperties",
    "not",
    "nullable",
    "oneOf",
    "x-kubernetes-embedded-resource",
    "x-kubernetes-int-or-string",
    "x-kubernetes-list-map-keys",
    "x-kubernetes-list-type",
    "x-kubernetes-map-type",
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    /// `apiVersion`, `kind` or `metadata` of the root, or a field below them.
    Meta(&'static str),
    Field,
    Item,
}

/// Validates the schema of a version. `status` is whether the version has a status subresource.
pub(super) fn schema(root: &Field<'_>, status: bool, patterns: &mut Patterns, errors: &mut Errors) {
    let misplaced = NOT_WITH_STATUS.into_iter().filter(|_| status);
    for keyword in misplaced.filter(|keyword| is_set(&root.get(keyword))) {
        let why = "is not allowed at the root of the schema if the status subresource is enabled";
        errors.forbidden(&root.get(keyword), why);
    }
    if root.get("nullable").flag() {
        errors.forbidden(&root.get("nullable"), "nullable cannot be true at the root");
    }
    let additional = root.get("additionalProperties");
    if additional.exists() {
        errors.forbidden(&additional, "must not be used at the root");
    }
    root_metadata(root, errors);
    junctors::check_declared(root, root, errors);
    check(root, Level::Root, patterns, errors);
}

/// Returns whether a keyword has a value other than the one that stands for its absence.
fn is_set(value: &Field<'_>) -> bool {
    match value.kind() {
        Some(Form::Bool) => value.flag(),
        _ => !value.is_empty(),
    }
}

/// Validates the schema of the root's `metadata`, which may restrict only the name.
fn root_metadata(root: &Field<'_>, errors: &mut Errors) {
    let properties = root.get("properties");
    let Some((_, metadata)) = properties.entries().find(|(name, _)| *name == "metadata") else {
        return;
    };
    let is_allowed = |(keyword, value): (&str, Field<'_>)| match keyword {
        "type" | "default" | "example" | "externalDocs" => true,
        "properties" => value
            .entries()
            .all(|(name, _)| matches!(name, "name" | "generateName")),
        "additionalProperties" => false,
        _ => !is_set(&value),
    };
    if !metadata.entries().all(is_allowed) {
        let why = "must not specify anything other than name and generateName, but metadata is \
                   implicitly specified";
        errors.forbidden(&metadata, why);
    }
}

fn check(schema: &Field<'_>, level: Level, patterns: &mut Patterns, errors: &mut Errors) {
    if errors.0.len() >= MAX_CAUSES {
        return;
    }
    keywords::check(schema, patterns, errors);
    junctors::check(schema, patterns, errors);
    let of = schema.get("type");
    let open = schema.get("x-kubernetes-preserve-unknown-fields");
    let embedded = schema.get("x-kubernetes-embedded-resource");
    let int_or_string = schema.get("x-kubernetes-int-or-string").flag();
    let free = open.flag() || int_or_string;
    let as_embedded = "must be object if x-kubernetes-embedded-resource is true";
    match (&*of.text(), level) {
        ("object", _) => {}
        ("", _) if embedded.flag() => errors.required(&of, as_embedded),
        _ if embedded.flag() => errors.invalid(&of, as_embedded),
        ("", Level::Root) if free => {}
        ("", Level::Root) => errors.required(&of, "must not be empty at the root"),
        (_, Level::Root) => errors.invalid(&of, "must be object at the root"),
        ("", Level::Item) if !free => {
            errors.required(&of, "must not be empty for specified array items");
        }
        ("", Level::Field | Level::Meta(_)) if !free => {
            errors.required(&of, "must not be empty for specified object fields");
        }
        _ => {}
    }
    if open.exists() && !open.flag() {
        errors.invalid(&open, "must be true or undefined");
    }
    let (properties, additional) = (schema.get("properties"), schema.get("additionalProperties"));
    for extension in [&open, &embedded] {
        if int_or_string && extension.flag() {
            errors.invalid(
                extension,
                "must be false if x-kubernetes-int-or-string is true",
            );
        }
    }
    if embedded.flag() && additional.exists() {
        let why = "must not be used if x-kubernetes-embedded-resource is set";
        errors.forbidden(&additional, why);
    }
    if embedded.flag() && !open.flag() && properties.is_empty() {
        let why = "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        errors.required(&properties, why);
    }
    if !properties.is_empty() && additional.exists() && !additional.flag() {
        errors.forbidden(
            &additional,
            "additionalProperties and properties are mutual exclusive",
        );
    }
    let default = schema.get("default");
    if default.exists() {
        check_default(schema, &default, level, patterns, errors);
    }
    map_type(schema, errors);
    list_type(schema, errors);
    for (name, property) in properties.entries() {
        let member = [
            ("apiVersion", "string"),
            ("kind", "string"),
            ("metadata", "object"),
        ]
        .into_iter()
        .find(|(member, _)| *member == name && (level == Level::Root || embedded.flag()));
        if let Some((_, wanted)) = member
            && property.get("type").text() != wanted
        {
            errors.invalid(&property.get("type"), format!("must be {wanted}"));
        }
        let inner = match (level, member) {
            (Level::Root, Some((member, _))) => Level::Meta(member),
            (Level::Meta(_), _) => level,
            _ => Level::Field,
        };
        check(&property, inner, patterns, errors);
    }
    if additional.kind() == Some(Form::Object) {
        check(&additional, Level::Field, patterns, errors);
    }
    let items = schema.get("items");
    match (items.exists(), &*of.text()) {
        (true, _) if items.kind() == Some(Form::Object) => {
            check(&items, Level::Item, patterns, errors);
        }
        (false, "array") => errors.required(&items, "must be specified"),
        _ => {}
    }
}

fn check_default(
    schema: &Field<'_>,
    default: &Field<'_>,
    level: Level,
    patterns: &mut Patterns,
    errors: &mut Errors,
) {
    match level {
        Level::Meta(member) => {
            errors.forbidden(default, format!("must not be set in top-level {member}"));
        }
        Level::Root => {
            for field in ["apiVersion", "kind"] {
                if default.get(field).is_empty() {
                    errors.required(&default.get(field), "");
                }
            }
        }
        _ if has_unknown(schema, default) => {
            errors.invalid(default, "must not have unknown fields");
        }
        _ => {
            let (tree, at) = schema.position();
            let Some((at, value)) = at.zip(default.position().1) else {
                return;
            };
            errors.0.extend(custom::check_default(
                tree,
                at,
                value,
                &default.path(),
                patterns,
            ));
        }
    }
}

/// Returns whether a value has fields that its schema would prune.
fn has_unknown(schema: &Field<'_>, value: &Field<'_>) -> bool {
    let (properties, additional) = (schema.get("properties"), schema.get("additionalProperties"));
    let open = schema.get("x-kubernetes-preserve-unknown-fields").flag();
    let embedded = schema.get("x-kubernetes-embedded-resource").flag();
    let items = schema.get("items");
    match value.kind() {
        Some(Form::Object) => value.entries().any(|(name, value)| {
            let known = properties.get(name);
            match (known.exists(), additional.exists()) {
                _ if embedded && matches!(name, "apiVersion" | "kind" | "metadata") => false,
                (true, _) => has_unknown(&known, &value),
                (_, true) => has_unknown(&additional, &value),
                _ => !open,
            }
        }),
        Some(Form::Array) => value.items().any(|value| has_unknown(&items, &value)),
        _ => false,
    }
}

fn map_type(schema: &Field<'_>, errors: &mut Errors) {
    let map = schema.get("x-kubernetes-map-type");
    match &*map.text() {
        "" | "atomic" | "granular" => {}
        _ => errors.not_supported(&map, &["atomic", "granular"]),
    }
    if !map.is_empty() && schema.get("type").text() != "object" {
        let why = "must be object if x-kubernetes-map-type is specified";
        errors.invalid(&schema.get("type"), why);
    }
}

fn list_type(schema: &Field<'_>, errors: &mut Errors) {
    let (list, keys) = (
        schema.get("x-kubernetes-list-type"),
        schema.get("x-kubernetes-list-map-keys"),
    );
    let (items, kind) = (schema.get("items"), list.text());
    if !list.is_empty() && schema.get("type").text() != "array" {
        let why = "must be array if x-kubernetes-list-type is specified";
        errors.invalid(&schema.get("type"), why);
    }
    if matches!(&*kind, "set" | "map") && items.get("nullable").flag() {
        let why = format!("cannot be nullable when x-kubernetes-list-type is {kind}");
        errors.forbidden(&items.get("nullable"), why);
    }
    match &*kind {
        "" | "atomic" => {}
        "set" => {
            let inner = items.get("x-kubernetes-list-type");
            if items.get("type").text() == "array" && inner.exists() && inner.text() != "atomic" {
                let why = "must be atomic as item of a list with x-kubernetes-list-type=set";
                errors.invalid(&inner, why);
            }
            let map = items.get("x-kubernetes-map-type");
            if items.get("type").text() == "object" && map.text() != "atomic" {
                let why = "must be atomic as item of a list with x-kubernetes-list-type=set";
                errors.invalid_as(&map, map.shown_or_null(), why);
            }
        }
        "map" => {
            if keys.is_empty() {
                errors.required(&keys, "must not be empty if x-kubernetes-list-type is map");
            }
            if items.get("type").text() != "object" {
                let why = "must be object if parent array's x-kubernetes-list-type is map";
                errors.invalid(&items.get("type"), why);
            }
            let properties = items.get("properties");
            let required = items.get("required");
            let required = required.texts();
            let mut seen = std::collections::BTreeSet::new();
            for key in keys.items() {
                let name = key.text();
                if !seen.insert(name.clone()) {
                    errors.invalid(&keys, "must not contain duplicate entries");
                }
                let found = properties.entries().find(|(property, _)| *property == name);
                let Some((_, property)) = found else {
                    errors.invalid(&key, "entries must all be names of item properties");
                    continue;
                };
                if matches!(&*property.get("type").text(), "array" | "object") {
                    let why =
                        "must be a scalar type if parent array's x-kubernetes-list-type is map";
                    errors.invalid(&property.get("type"), why);
                }
                if property.get("nullable").flag() {
                    let why =
                        "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
                    errors.forbidden(&property.get("nullable"), why);
                }
                let default = property.get("default");
                if !default.exists() && !required.contains(&name) {
                    let why = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
                    errors.required(&default, why);
                }
            }
        }
        _ => errors.not_supported(&list, &["atomic", "set", "map"]),
    }
    if !keys.is_empty() && kind != "map" {
        let why = "must be map if x-kubernetes-list-map-keys is non-empty";
        errors.invalid(&list, why);
    }
}
