//! Validates the parts of a definition's version other than its schema.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/validation/validation.go`.

use super::json;
use crate::{
    custom::field_path,
    validation::{Errors, Field},
};
use luthier_object::status::FieldError;
use std::collections::BTreeSet;

const MAX_WARNING_BYTES: usize = 256;
const MAX_SELECTABLE_FIELDS: usize = 8;
const COLUMN_TYPES: &str = "boolean,date,integer,number,string";
const COLUMN_FORMATS: &str = "byte,date,date-time,double,float,int32,int64,password";
const NO_DOT: &str = "must be a simple json path starting with .";

pub(super) fn deprecation(version: &Field<'_>, errors: &mut Errors) {
    let warning = version.get("deprecationWarning");
    let text = warning.text();
    let fault = if !warning.exists() {
        return;
    } else if !version.get("deprecated").flag() {
        "can only be set for deprecated versions"
    } else if text.len() > MAX_WARNING_BYTES {
        "must be <= 256 characters long"
    } else if text.is_empty() {
        "must not be an empty string"
    } else if text.contains(|c: char| c.is_control() || c.is_whitespace() && c != ' ') {
        "must only contain printable UTF-8 characters"
    } else {
        return;
    };
    errors.invalid(&warning, fault);
}

pub(super) fn subresources(subresources: &Field<'_>, errors: &mut Errors) {
    let scale = subresources.get("scale");
    if !scale.exists() {
        return;
    }
    for (field, roots, shown) in [
        ("specReplicasPath", &[".spec."][..], ".spec"),
        ("statusReplicasPath", &[".status."], ".status"),
        (
            "labelSelectorPath",
            &[".spec.", ".status."],
            "either .spec or .status",
        ),
    ] {
        let path = scale.get(field);
        let text = path.text();
        if text.is_empty() {
            if field != "labelSelectorPath" {
                errors.required(&path, "");
            }
        } else if !text.starts_with('.') {
            errors.invalid(&path, NO_DOT);
        } else if !roots.iter().any(|root| text.starts_with(root)) {
            errors.invalid(&path, format!("should be a json path under {shown}"));
        }
    }
}

pub(super) fn columns(columns: &Field<'_>, errors: &mut Errors) {
    for column in columns.items() {
        if column.get("name").is_empty() {
            errors.required(&column.get("name"), "");
        }
        for (field, allowed) in [("type", COLUMN_TYPES), ("format", COLUMN_FORMATS)] {
            let value = column.get(field);
            let why = format!("must be one of {allowed}");
            if value.is_empty() {
                if field == "type" {
                    errors.required(&value, &why);
                }
            } else if !allowed.split(',').any(|one| one == value.text()) {
                errors.invalid(&value, why);
            }
        }
        let path = column.get("jsonPath");
        let field = column.path() + ".JSONPath";
        if path.is_empty() {
            errors.push(FieldError::required(field, ""));
        } else if !path.text().starts_with('.') {
            errors.push(FieldError::invalid(field, path.shown(), NO_DOT));
        }
    }
}

pub(super) fn selectable_fields(fields: &Field<'_>, schema: &Field<'_>, errors: &mut Errors) {
    let Some(schema) = json(schema) else {
        if !fields.is_empty() {
            errors.invalid_as(fields, "", "may only be set for a version with a schema");
        }
        return;
    };
    let mut seen = BTreeSet::new();
    for field in fields.items() {
        let path = field.get("jsonPath");
        let text = path.text().into_owned();
        if text.is_empty() {
            errors.required(&path, "");
            continue;
        }
        let of = match field_path::resolve(schema, &text, false) {
            Ok((_, found)) => found.text("type"),
            Err(why) => {
                errors.invalid(&path, format!("is an invalid path: {why}"));
                continue;
            }
        };
        if text.split('.').nth(1) == Some("metadata") {
            errors.invalid(&path, "must not point to fields in metadata");
        }
        if !matches!(&*of, "string" | "boolean" | "integer") {
            let why = "must point to a field of type string, boolean or integer. Enum string \
                       fields and strings with formats are allowed.";
            errors.invalid(&path, why);
        }
        if !seen.insert(text) {
            errors.duplicate(&path);
        }
    }
    if seen.len() > MAX_SELECTABLE_FIELDS {
        let error = FieldError::too_many(fields.path(), seen.len(), MAX_SELECTABLE_FIELDS);
        errors.push(error);
    }
}
