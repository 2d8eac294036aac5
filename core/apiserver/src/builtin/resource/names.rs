//! The names of pools, attributes and binding conditions.
//!
//! Source: `validatePoolName` in `pkg/apis/resource/validation/validation.go`.

use crate::validation::{Errors, Field, name};
use std::collections::BTreeSet;

const MAX_POOL_BYTES: usize = 253;
const MAX_DOMAIN_BYTES: usize = 63;
const MAX_IDENTIFIER_BYTES: usize = 32;
const MAX_BINDING_CONDITIONS: usize = 4;

pub(super) fn validate_pool(pool: &Field<'_>, errors: &mut Errors) {
    errors.max_bytes(pool, MAX_POOL_BYTES);
    errors.required_format(pool, |text| {
        text.split('/')
            .take(MAX_POOL_BYTES)
            .flat_map(name::subdomain)
            .collect()
    });
}

/// Validates the name of an attribute or a capacity: an identifier, which may have a domain.
pub(super) fn validate_attribute(field: &Field<'_>, text: &str, errors: &mut Errors) {
    let identifier = match text.split_once('/') {
        None => text,
        // Kubernetes accepts any name with several slashes.
        Some((_, rest)) if rest.contains('/') => return,
        Some((domain, identifier)) => {
            if domain.len() > MAX_DOMAIN_BYTES {
                errors.too_long(field, MAX_DOMAIN_BYTES);
            }
            errors.faults_of(field, domain, name::subdomain(&domain.to_lowercase()));
            identifier
        }
    };
    if identifier.len() > MAX_IDENTIFIER_BYTES {
        errors.too_long(field, MAX_IDENTIFIER_BYTES);
    }
    errors.faults_of(field, identifier, name::c_identifier(identifier));
}

/// Validates the binding conditions of a device or of its allocation.
pub(super) fn validate_binding_conditions(device: &Field<'_>, errors: &mut Errors) {
    let success = device.get("bindingConditions");
    let failure = device.get("bindingFailureConditions");
    let [awaited, _] = [(&success, &failure), (&failure, &success)].map(|(list, other)| {
        if list.is_empty() && !other.is_empty() {
            errors.invalid(list, format!("must be set together with {}", other.path()));
        }
        for condition in errors.bounded(list, MAX_BINDING_CONDITIONS) {
            errors.format(&condition, name::qualified);
        }
        let mut seen = BTreeSet::new();
        for condition in list.items() {
            errors.unique(&condition, &mut seen);
        }
        seen
    });
    for condition in failure
        .items()
        .filter(|item| awaited.contains(&*item.text()))
    {
        errors.invalid(&condition, "is also in `bindingConditions`");
    }
}
