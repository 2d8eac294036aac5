//! CSIStorageCapacity.
//!
//! Sources: `pkg/apis/storage/validation/validation.go` and
//! `pkg/registry/storage/csistoragecapacity/strategy.go`.

use crate::{
    builtin::{Rules, core::node},
    extend::Resource,
    tables::Column,
    validation::{Errors, Field, name, selector},
};
use luthier_object::kinds::Kind;
use std::sync::Arc;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::new(validate)
        .with_warnings(warnings)
        .resource(kind, Column::DEFAULT)
}

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    selector::label_selector(&new.get("nodeTopology"), errors);
    errors.format(&new.get("storageClassName"), name::subdomain);
    let capacity = new.get("capacity");
    if capacity.nano().is_some_and(|amount| amount < 0) {
        errors.invalid(&capacity, "must not be negative");
    }
    errors.immutable(new, old, &["nodeTopology", "storageClassName"]);
}

fn warnings(new: &Field<'_>, _: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    node::label_selector_warnings(&new.get("nodeTopology"), warnings);
}
