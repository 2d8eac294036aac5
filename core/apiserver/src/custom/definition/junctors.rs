//! Validates schemas under `allOf`, `anyOf`, `oneOf` and `not`. They may restrict values, but may
//! not specify anything that pruning, defaulting or merging depends on.
//!
//! Source: `validateNestedValueValidation` in
//! `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/validation.go`.

use super::schema::is_set;
use crate::validation::{Errors, Field};
use luthier_cel::pattern::Patterns;
use luthier_object::status::FieldError;

/// Keywords that cannot stand under a junctor, and what their value must be instead.
const FORBIDDEN: [(&str, &str); 13] = [
    ("type", "empty"),
    ("additionalProperties", "undefined"),
    ("default", "undefined"),
    ("title", "empty"),
    ("description", "empty"),
    ("nullable", "false"),
    ("x-kubernetes-preserve-unknown-fields", "false"),
    ("x-kubernetes-embedded-resource", "false"),
    ("x-kubernetes-int-or-string", "false"),
    ("x-kubernetes-list-map-keys", "empty"),
    ("x-kubernetes-list-type", "undefined"),
    ("x-kubernetes-map-type", "undefined"),
    ("x-kubernetes-validations", "empty"),
];

/// Checks the pattern of a structural schema, and the schemas under its junctors.
pub(super) fn check(schema: &Field<'_>, patterns: &mut Patterns, errors: &mut Errors) {
    pattern(schema, patterns, errors);
    // The long form of int-or-string is the one place for types: in anyOf, or in allOf[0].anyOf.
    let first = schema
        .get("allOf")
        .items()
        .next()
        .map(|all| all.position().1);
    each(schema, is_int_or_string(schema), &mut |inner| {
        let skips_any = first == Some(inner.position().1) && is_int_or_string(inner);
        nested(inner, skips_any, patterns, errors);
    });
}

/// Checks that what the junctors of the root restrict is also declared outside them.
pub(super) fn check_declared(restriction: &Field<'_>, schema: &Field<'_>, errors: &mut Errors) {
    each(restriction, false, &mut |inner| {
        declared(inner, schema, errors);
    });
}

fn declared(restriction: &Field<'_>, schema: &Field<'_>, errors: &mut Errors) {
    let missing = |path: String, restriction: &Field<'_>| {
        let why = format!("because it is defined in {}", restriction.path());
        FieldError::required(path, why)
    };
    check_declared(restriction, schema, errors);
    let (inner, items) = (restriction.get("items"), schema.get("items"));
    match (inner.exists(), items.exists()) {
        (true, true) => declared(&inner, &items, errors),
        (true, false) => errors.push(missing(items.path(), &inner)),
        (false, _) => {}
    }
    let properties = schema.get("properties");
    for (name, inner) in restriction.get("properties").entries() {
        match properties.entries().find(|(known, _)| *known == name) {
            Some((_, property)) => declared(&inner, &property, errors),
            None => errors.push(missing(format!("{}[{name}]", properties.path()), &inner)),
        }
    }
}

fn nested(schema: &Field<'_>, skips_any: bool, patterns: &mut Patterns, errors: &mut Errors) {
    pattern(schema, patterns, errors);
    for (keyword, instead) in FORBIDDEN {
        let value = schema.get(keyword);
        // `additionalProperties: false` only restricts, and Kubernetes accepts it here.
        let is_closed = keyword == "additionalProperties" && value.json() == "false";
        if is_set(&value) || instead == "undefined" && value.exists() && !is_closed {
            errors.forbidden(&value, format!("must be {instead} to be structural"));
        }
    }
    each(schema, skips_any, &mut |inner| {
        nested(inner, false, patterns, errors);
    });
    let items = schema.get("items");
    if items.exists() {
        nested(&items, false, patterns, errors);
    }
    for (name, property) in schema.get("properties").entries() {
        if name == "metadata" {
            errors.forbidden(&property, "must not be specified in a nested context");
        }
        nested(&property, false, patterns, errors);
    }
}

fn pattern(schema: &Field<'_>, patterns: &mut Patterns, errors: &mut Errors) {
    let pattern = schema.get("pattern");
    if !pattern.is_empty()
        && let Some(cause) = patterns.get(&pattern.text()).error()
    {
        errors.invalid(
            &pattern,
            format!("must be a valid regular expression, but isn't: {cause}"),
        );
    }
}

/// Visits the schemas directly under the junctors of a schema.
pub(super) fn each(schema: &Field<'_>, skips_any: bool, visit: &mut dyn FnMut(&Field<'_>)) {
    for junctor in ["allOf", "anyOf", "oneOf"] {
        if !(skips_any && junctor == "anyOf") {
            schema.get(junctor).items().for_each(|inner| visit(&inner));
        }
    }
    let not = schema.get("not");
    if not.exists() {
        visit(&not);
    }
}

fn is_int_or_string(schema: &Field<'_>) -> bool {
    let any = schema.get("anyOf");
    let is_only = |(inner, of): (Field<'_>, &str)| {
        let mut keywords = inner.entries();
        inner.get("type").text() == of
            && keywords.all(|(keyword, value)| keyword == "type" || !is_set(&value))
    };
    any.len() == 2 && any.items().zip(["integer", "string"]).all(is_only)
}
