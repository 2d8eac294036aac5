//! Validates each keyword of a schema on its own, and rejects unsupported ones.

use super::super::field::{Errors, Field};
use crate::custom::Patterns;
use crate::tree::Kind as Form;

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
const UNSUPPORTED: [&str; 7] = [
    "$ref",
    "$schema",
    "additionalItems",
    "definitions",
    "dependencies",
    "id",
    "patternProperties",
];
const RULE_REASONS: [&str; 4] = [
    "FieldValueDuplicate",
    "FieldValueForbidden",
    "FieldValueInvalid",
    "FieldValueRequired",
];

/// Checks the keywords of one schema, but not the schemas within it.
pub(super) fn check(schema: &Field<'_>, patterns: &mut Patterns, errors: &mut Errors) {
    let of = schema.get("type");
    if !of.is_empty() && !TYPES.contains(&&*of.text()) {
        errors.not_supported(&of, &TYPES);
    }
    if of.text() == "null" {
        let why = "type cannot be set to null, use nullable as an alternative";
        errors.forbidden(&of, why);
    }
    for keyword in UNSUPPORTED {
        let value = schema.get(keyword);
        let may_be_empty = !matches!(keyword, "$ref" | "additionalItems");
        if value.exists() && !(may_be_empty && value.is_empty()) {
            errors.forbidden(&value, format!("{keyword} is not supported"));
        }
    }
    let (items, unique) = (schema.get("items"), schema.get("uniqueItems"));
    if items.kind() == Some(Form::Array) {
        errors.forbidden(&items, "items must be a schema object and not an array");
    }
    if unique.flag() {
        let why =
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        errors.forbidden(&unique, why);
    }
    let pattern = schema.get("pattern");
    if !pattern.is_empty()
        && let Some(cause) = patterns.get(&pattern.text()).error()
    {
        let why = format!("must be a valid regular expression, but isn't: {cause}");
        errors.invalid(&pattern, why);
    }
    for rule in schema.get("x-kubernetes-validations").items() {
        validation_rule(&rule, errors);
    }
}

/// Checks the form of a CEL rule. Its expression is not compiled.
fn validation_rule(rule: &Field<'_>, errors: &mut Errors) {
    let (expression, message) = (rule.get("rule"), rule.get("message"));
    if expression.text().trim().is_empty() {
        errors.required(&expression, "rule is not specified");
    } else if !message.is_empty() && message.text().trim().is_empty() {
        errors.invalid(&message, "must be non-empty if specified");
    } else if message.text().trim().contains(['\n', '\r']) {
        errors.invalid(&message, "must not contain line breaks");
    } else if message.is_empty() && expression.text().trim().contains(['\n', '\r']) {
        let why = "message must be specified if rule contains line breaks";
        errors.required(&message, why);
    }
    let reason = rule.get("reason");
    if reason.exists() && !RULE_REASONS.contains(&&*reason.text()) {
        errors.not_supported(&reason, &RULE_REASONS);
    }
}
