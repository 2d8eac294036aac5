//! DeviceClass, whose selectors and configurations claims have too.
//!
//! Sources: `pkg/apis/resource/validation/validation.go` and
//! `pkg/registry/resource/deviceclass/strategy.go`.

use super::MAX_ITEMS;
use crate::{
    builtin::{
        Rules,
        core::{resources, volume},
        rules::is_changed,
    },
    extend::Resource,
    tables::Column,
    validation::{Errors, Field},
};
use luthier_cel::{MAX_EXPRESSION_COST, device};
use luthier_object::{kinds::Kind, tree};
use std::sync::Arc;

const MAX_EXPRESSION_BYTES: usize = 10 * 1024;
const MAX_OPAQUE_BYTES: usize = 10 * 1024;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::of_spec(validate).resource(kind, &[Column::NAME, Column::AGE])
}

fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    if is_changed(spec, old, "selectors") {
        validate_selectors(&spec.get("selectors"), errors);
    }
    for config in errors.bounded(&spec.get("config"), MAX_ITEMS) {
        validate_config(&config, errors);
    }
    let resource = spec.get("extendedResourceName");
    if resource.exists() && !resources::is_extended(&resource.text()) {
        errors.invalid(
            &resource,
            "must name an extended resource, such as example.com/gpu",
        );
    }
}

pub(super) fn validate_selectors(list: &Field<'_>, errors: &mut Errors) {
    for selector in errors.bounded(list, MAX_ITEMS) {
        let cel = selector.get("cel");
        let expression = selector.dig("cel.expression");
        if !cel.exists() {
            errors.required(&cel, "");
        } else if expression.text().len() > MAX_EXPRESSION_BYTES {
            errors.too_long(&expression, MAX_EXPRESSION_BYTES);
        } else {
            match device::compile(&expression.text()).map(|program| program.max_cost()) {
                Ok(..=MAX_EXPRESSION_COST) => {}
                Ok(cost) => errors.forbidden(
                    &expression,
                    format!(
                        "its estimated cost of {cost} exceeds the limit of {MAX_EXPRESSION_COST}"
                    ),
                ),
                Err(fault) => errors.invalid(&expression, fault),
            }
        }
    }
}

pub(super) fn validate_config(config: &Field<'_>, errors: &mut Errors) {
    let opaque = config.get("opaque");
    if !opaque.exists() {
        return errors.required(&opaque, "");
    }
    volume::csi_driver(&opaque.get("driver"), errors);
    validate_opaque(&opaque.get("parameters"), errors);
}

/// Validates data that only a driver interprets.
pub(super) fn validate_opaque(data: &Field<'_>, errors: &mut Errors) {
    if !data.exists() {
        errors.required(data, "");
    } else if data.json().len() > MAX_OPAQUE_BYTES {
        errors.too_long(data, MAX_OPAQUE_BYTES);
    } else if data.kind() != Some(tree::Kind::Object) {
        errors.invalid_as(data, "<value omitted>", "must be a JSON object");
    }
}
