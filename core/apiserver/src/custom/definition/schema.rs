//! Validates `openAPIV3Schema`. As in Kubernetes, defaults are checked only in a structural schema,
//! and rules only once the defaults are valid.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/validation/validation.go`.

use super::{defaults, json, keywords, rules::Costs, structural};
use crate::{
    custom::{
        check::Check,
        schemas::schemas_below,
        structure::{EMBEDDED, INT_OR_STRING, LIST_KEYS, LIST_TYPE, MAP_TYPE},
    },
    offload,
    validation::{Errors, Field},
};
use luthier_cel::pattern::Patterns;
use luthier_object::tree::Kind as Form;

/// Keywords that the root cannot have with a status subresource, whose writes are checked against
/// the schema of `status` alone.
const NOT_WITH_STATUS: [&str; 15] = [
    "additionalProperties",
    "allOf",
    "anyOf",
    "default",
    "enum",
    "maxProperties",
    "minProperties",
    "not",
    "nullable",
    "oneOf",
    EMBEDDED,
    INT_OR_STRING,
    LIST_KEYS,
    LIST_TYPE,
    MAP_TYPE,
];

pub(super) fn validate(root: &Field<'_>, patterns: &mut Patterns, errors: &mut Errors) {
    let Some(schema) = json(root) else {
        return;
    };
    // A short schema can have patterns that take long to compile.
    if offload::is_deferred(u64::MAX) {
        return errors.forbidden(root, "the schema is not compiled yet");
    }
    if root.get("nullable").flag() {
        errors.forbidden(&root.get("nullable"), "nullable cannot be true at the root");
    }
    let count = errors.0.len();
    let unsupported = schemas_below(vec![schema]).find_map(keywords::unsupported);
    if unsupported.is_none() {
        structural::validate(root, patterns, errors);
        errors.0[count..].sort_by_cached_key(ToString::to_string);
    }
    let check =
        (unsupported.is_none() && errors.0.len() == count).then(|| Check::new(schema, patterns));
    if let Some(check) = &check {
        defaults::validate(root, check, errors);
    }
    let mut costs = Costs::default();
    keywords::validate(
        root,
        check.as_ref().filter(|_| errors.0.len() == count),
        &mut costs,
        errors,
    );
    costs.report(root, errors);
    if let Some(keyword) = unsupported.filter(|_| errors.0.is_empty()) {
        errors.invalid_as(root, "", format!("{keyword} is not supported"));
    }
}

/// Validates the root of a version that has the subresource `status`.
pub(super) fn validate_with_status(root: &Field<'_>, errors: &mut Errors) {
    const WHERE: &str = "at the root of the schema if the status subresource is enabled";
    let (of, mut keywords) = (
        root.get("type"),
        NOT_WITH_STATUS.iter().chain(&keywords::UNSUPPORTED),
    );
    if !of.is_empty() && of.text() != "object" {
        errors.invalid(
            &of,
            format!("only \"object\" is allowed as the type {WHERE}"),
        );
    } else if let Some(keyword) = keywords.find(|keyword| root.get(keyword).exists()) {
        errors.invalid_as(root, *keyword, format!("is not allowed {WHERE}"));
    }
}

/// Returns whether a keyword has a value other than the one that stands for its absence.
pub(super) fn is_set(value: &Field<'_>) -> bool {
    match value.kind() {
        Some(Form::Bool) => value.flag(),
        _ => !value.is_empty(),
    }
}

/// Rejects a keyword that is absent or not `wanted`, which `cause` requires.
pub(super) fn require(keyword: &Field<'_>, wanted: &str, cause: &str, errors: &mut Errors) {
    let why = || format!("must be {wanted} if {cause}");
    if !keyword.exists() {
        errors.required(keyword, &why());
    } else if keyword.text() != wanted {
        errors.invalid(keyword, why());
    }
}
