//! The fields of a custom resource that its scale subresource reads.

use super::ScalePaths;
use luthier_object::status::{BadValue, FieldError};
use luthier_object::tree::{Kind as Form, Tree};

/// Checks that the fields fit a Scale. A write of the status leaves the spec unchecked.
pub(super) fn check(paths: &ScalePaths, status_only: bool, new: &Tree) -> Vec<FieldError> {
    let find = |path: &[String]| {
        let steps: Vec<&str> = path.iter().map(String::as_str).collect();
        let at = new.path(&steps).filter(|_| !steps.is_empty())?;
        Some((format!(".{}", steps.join(".")), at))
    };
    let mut errors = Vec::new();
    let spec = find(&paths.spec).filter(|_| !status_only);
    for (field, at) in spec.into_iter().chain(find(&paths.status)) {
        let fault = match new.i64(at) {
            Some(0..=0x7FFF_FFFF) => continue,
            Some(1..) => "should be less than or equal to 2147483647",
            _ => "should be a non-negative integer",
        };
        errors.push(FieldError::invalid(field, BadValue::node(new, at), fault));
    }
    if let Some((field, at)) = find(&paths.selector)
        && new.kind(at) != Form::String
    {
        let value = BadValue::node(new, at);
        errors.push(FieldError::invalid(field, value, "should be a string"));
    }
    errors
}
