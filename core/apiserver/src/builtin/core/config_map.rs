//! ConfigMaps, and the rules that Secrets share with them.
//!
//! Source: `ValidateConfigMap` in `pkg/apis/core/validation/validation.go`.

use crate::{
    builtin::Rules,
    extend::Resource,
    tables::Column,
    validation::{Errors, Field, name},
};
use luthier_object::{kinds::Kind, tree::FieldIndex};
use std::sync::Arc;

pub(super) const MAX_DATA_BYTES: usize = 1 << 20;
const IMMUTABLE: &str = "field is immutable when `immutable` is set";
const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::integer("Data", |row| row.count("data") + row.count("binaryData"))
        .declared_as("string")
        .like("core.v1.ConfigMap.data"),
    Column::AGE,
];

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::new(validate).resource(kind, COLUMNS)
}

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    keeps_data(new, old, &["data", "binaryData"], errors);
    let (text, binary) = (new.get("data"), new.get("binaryData"));
    let mut size = 0;
    let (tree, at) = binary.position();
    let index = at.map(|at| FieldIndex::new(tree, at));
    for (key, value) in text.entries() {
        errors.faults_of(&value, key, name::data_key(key));
        if index.as_ref().is_some_and(|i| i.get(tree, key).is_some()) {
            errors.invalid_as(&value, key, "duplicate of key present in binaryData");
        }
        size += value.text().len();
    }
    for (key, value) in binary.entries() {
        errors.faults_of(&value, key, name::data_key(key));
        size += decoded_size(&value);
    }
    if size > MAX_DATA_BYTES {
        errors.too_long(&new.called("[]"), MAX_DATA_BYTES);
    }
}

pub(super) fn decoded_size(value: &Field<'_>) -> usize {
    let text = value.text();
    text.trim_end_matches('=').len() * 3 / 4
}

/// Rejects a change of `fields` in an immutable object.
pub(super) fn keeps_data(
    new: &Field<'_>,
    old: Option<&Field<'_>>,
    fields: &[&str],
    errors: &mut Errors,
) {
    let Some(old) = old.filter(|old| old.get("immutable").flag()) else {
        return;
    };
    let flag = new.get("immutable");
    if !flag.flag() {
        errors.forbidden(&flag, IMMUTABLE);
    }
    for field in fields {
        if !new.get(field).same(&old.get(field)) {
            errors.forbidden(&new.get(field), IMMUTABLE);
        }
    }
}
