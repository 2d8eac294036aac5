//! The fields of a custom resource that its scale subresource reads.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/registry/customresource/etcd.go`.

use super::ScalePaths;
use luthier_object::status::{BadValue, FieldError};
use luthier_object::tree::{Kind as Form, Tree};

/// Checks that the fields fit a Scale. A write of the status leaves the spec unchecked.
pub(super) fn check(paths: &ScalePaths, status_only: bool, new: &Tree) -> Vec<FieldError> {
    // A parent that is no object ends the search, as a fault of the field.
    let find = |path: &[String]| {
        let field = format!(".{}", path.join("."));
        let mut at = new.root();
        for step in path {
            match new.kind(at) {
                Form::Object => at = new.get(at, step)?,
                Form::Null => return None,
                _ => return Some((field, at, false)),
            }
        }
        (!path.is_empty()).then_some((field, at, true))
    };
    let mut errors = Vec::new();
    let spec = find(&paths.spec).filter(|_| !status_only);
    for (field, at, is_reached) in spec.into_iter().chain(find(&paths.status)) {
        let fault = match new.i64(at) {
            _ if !is_reached => "should be inside an object",
            Some(0..=0x7FFF_FFFF) => continue,
            Some(1..) => "should be less than or equal to 2147483647",
            _ => "should be a non-negative integer",
        };
        errors.push(FieldError::invalid(field, BadValue::node(new, at), fault));
    }
    if let Some((field, at, is_reached)) = find(&paths.selector)
        && (!is_reached || new.kind(at) != Form::String)
    {
        let value = BadValue::node(new, at);
        errors.push(FieldError::invalid(field, value, "should be a string"));
    }
    errors
}
