//! The group `admissionregistration.k8s.io`: webhook configurations, policies and their bindings.
//!
//! Source: `pkg/apis/admissionregistration/validation/static_suffix.go`.

mod binding;
mod client;
mod expression;
mod matching;
mod params;
mod policy;
mod webhook;

pub(crate) use client::{REVIEW_VERSIONS, client_config, review_versions};
pub(crate) use expression::{Compiler, Role};
pub(crate) use policy::kind_fault;

use super::Rules;
use crate::{
    extend::{Extensions, FieldMask},
    validation::Field,
};
use std::sync::Arc;

pub(crate) const GROUP: &str = "admissionregistration.k8s.io";
const FAILURE_POLICIES: [&str; 2] = ["Fail", "Ignore"];
const REINVOCATION_POLICIES: [&str; 2] = ["IfNeeded", "Never"];

pub(super) fn install(extensions: &mut Extensions) {
    for (plural, rules, columns) in [
        (
            "mutatingwebhookconfigurations",
            Rules::new(webhook::validate),
            webhook::COLUMNS,
        ),
        (
            "validatingwebhookconfigurations",
            Rules::new(webhook::validate),
            webhook::COLUMNS,
        ),
        (
            "mutatingadmissionpolicies",
            Rules::of_spec(policy::validate_mutating),
            policy::MUTATING_COLUMNS,
        ),
        (
            "validatingadmissionpolicies",
            Rules::of_spec(policy::validate_validating),
            policy::VALIDATING_COLUMNS,
        ),
        (
            "mutatingadmissionpolicybindings",
            Rules::of_spec(binding::validate_mutating),
            binding::COLUMNS,
        ),
        (
            "validatingadmissionpolicybindings",
            Rules::of_spec(binding::validate_validating),
            binding::COLUMNS,
        ),
    ] {
        extensions.add_builtin(GROUP, plural, &|kind| {
            rules.with_warnings(warnings).resource(kind, columns)
        });
    }
    extensions.amend(GROUP, "validatingadmissionpolicies", &|resource| {
        resource.with_part(
            "status",
            FieldMask::STATUS.without_metadata(),
            Rules::new(policy::validate_status),
        )
    });
    extensions.add_admission(Arc::new(params::ParamAccess));
}

fn warnings(new: &Field<'_>, _: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    const SUFFIX: &str = ".static.k8s.io";
    if new.dig("metadata.name").text().ends_with(SUFFIX) {
        warnings.push(format!(
            "metadata.name: names ending with {SUFFIX:?} are reserved for static manifest-based \
             configurations and cannot be managed via the API"
        ));
    }
}
