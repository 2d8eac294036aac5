//! Validates references to other objects.
//!
//! Sources: `k8s.io/apimachinery/pkg/util/validation/validation.go` and
//! `pkg/apis/networking/validation/validation.go`.

use super::{Errors, Field, name};

const NO_PATH: &str = r#"must be a domain-prefixed path (such as "acme.io/foo")"#;
const BAD_PATH: &str =
    r"Invalid path (regex used for validation is '[A-Za-z0-9/\-._~%!$&'()*+,;=:]+')";

/// Validates a domain-prefixed path such as `acme.io/foo`.
pub(crate) fn prefixed_path(target: &Field<'_>, errors: &mut Errors) {
    let text = target.text();
    let Some((host, path)) = text.split_once('/') else {
        if text.is_empty() {
            errors.required(target, "");
        } else {
            errors.invalid(target, NO_PATH);
        }
        return;
    };
    if host.is_empty() || path.is_empty() {
        return errors.invalid(target, NO_PATH);
    }
    errors.faults_of(target, host, name::subdomain(host));
    let fits = |c: char| c.is_ascii_alphanumeric() || "/-._~%!$&'()*+,;=:".contains(c);
    if !path.chars().all(fits) {
        errors.invalid_as(target, path, BAD_PATH);
    }
}

/// Validates a required field that must be a valid path segment.
pub(crate) fn segment(target: &Field<'_>, errors: &mut Errors) {
    if target.is_empty() {
        errors.required(target, "");
    } else {
        errors.faults(target, name::path_segment(&target.text()));
    }
}

/// Validates a typed reference, such as a `TypedLocalObjectReference`.
pub(crate) fn object(target: &Field<'_>, errors: &mut Errors) {
    let group = target.get("apiGroup");
    if group.exists() {
        errors.faults(&group, name::subdomain(&group.text()));
    }
    segment(&target.get("kind"), errors);
    segment(&target.get("name"), errors);
}
