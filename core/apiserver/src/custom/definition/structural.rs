//! Validates that a schema is structural: every value has a type, so that fields can be pruned,
//! defaulted and merged.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/validation.go`.

use super::{
    junctors,
    schema::{is_set, require},
};
use crate::{
    custom::structure::{EMBEDDED, IMPLIED, INT_OR_STRING, PRESERVES},
    validation::{Errors, Field},
};
use luthier_cel::pattern::Patterns;
use luthier_object::tree::Kind as Form;

const AT_ROOT: &str = "at the root";
const FOR_FIELDS: &str = "for specified object fields";

pub(super) fn validate(root: &Field<'_>, patterns: &mut Patterns, errors: &mut Errors) {
    let (of, additional) = (root.get("type"), root.get("additionalProperties"));
    if additional.exists() {
        errors.forbidden(&additional, "must not be used at the root");
    }
    if !of.is_empty() && of.text() != "object" {
        errors.invalid(&of, "must be object at the root");
    }
    root_metadata(root, errors);
    junctors::check_declared(root, root, errors);
    check(root, AT_ROOT, patterns, errors);
}

/// Validates the schema of the root's `metadata`, which may restrict only the name.
fn root_metadata(root: &Field<'_>, errors: &mut Errors) {
    let properties = root.get("properties");
    let Some((_, metadata)) = properties.entries().find(|(name, _)| *name == "metadata") else {
        return;
    };
    let is_allowed = |(keyword, value): (&str, Field<'_>)| match keyword {
        "type" | "default" => true,
        "properties" => value
            .entries()
            .all(|(name, _)| matches!(name, "name" | "generateName")),
        "additionalProperties" | "items" | "not" => false,
        _ => !is_set(&value),
    };
    if !metadata.entries().all(is_allowed) {
        let why = "must not specify anything other than name and generateName, but metadata is \
                   implicitly specified";
        errors.forbidden(&metadata, why);
    }
}

fn check(schema: &Field<'_>, level: &str, patterns: &mut Patterns, errors: &mut Errors) {
    junctors::check(schema, patterns, errors);
    let [of, open, embedded, properties, additional, items] = [
        "type",
        PRESERVES,
        EMBEDDED,
        "properties",
        "additionalProperties",
        "items",
    ]
    .map(|keyword| schema.get(keyword));
    let int_or_string = schema.get(INT_OR_STRING).flag();
    for extension in [&open, &embedded] {
        if int_or_string && extension.flag() {
            errors.invalid(
                extension,
                format!("must be false if {INT_OR_STRING} is true"),
            );
        }
    }
    if embedded.flag() {
        require(&of, "object", &format!("{EMBEDDED} is true"), errors);
        if additional.exists() {
            errors.forbidden(
                &additional,
                format!("must not be used if {EMBEDDED} is set"),
            );
        }
        if !open.flag() && properties.is_empty() {
            errors.required(
                &properties,
                &format!("must not be empty if {EMBEDDED} is true without {PRESERVES}"),
            );
        }
    } else if of.is_empty() && !open.flag() && !int_or_string {
        errors.required(&of, &format!("must not be empty {level}"));
    }
    for (name, property) in properties.entries() {
        let wanted = if name == "metadata" {
            "object"
        } else {
            "string"
        };
        if (level == AT_ROOT || embedded.flag())
            && IMPLIED.contains(&name)
            && property.get("type").text() != wanted
        {
            errors.invalid(&property.get("type"), format!("must be {wanted}"));
        }
        check(&property, FOR_FIELDS, patterns, errors);
    }
    if additional.kind() == Some(Form::Object) {
        check(&additional, FOR_FIELDS, patterns, errors);
    }
    if items.kind() == Some(Form::Object) {
        check(&items, "for specified array items", patterns, errors);
    } else if of.text() == "array" {
        errors.required(&items, "must be specified");
    }
}
