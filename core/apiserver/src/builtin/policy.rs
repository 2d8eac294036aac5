//! The group `policy`: PodDisruptionBudget.
//!
//! Sources: `pkg/apis/policy/validation/validation.go` and
//! `pkg/registry/policy/poddisruptionbudget/strategy.go`.

use crate::{
    builtin::{Rules, workload},
    extend::Extensions,
    tables::Column,
    validation::{Errors, Field, condition, name, selector},
};

pub(super) fn install(extensions: &mut Extensions) {
    extensions.add_builtin("policy", "poddisruptionbudgets", &|kind| {
        Rules::of_spec(validate)
            .resource(kind, COLUMNS)
            .with_name_rule(name::path_segment)
            .with_status(Rules::new(validate_status))
    });
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Min Available", |row| row.or("spec.minAvailable", "N/A"))
        .about("The number of pods that must stay available."),
    Column::string("Max Unavailable", |row| {
        row.or("spec.maxUnavailable", "N/A")
    })
    .about("The number of pods that may be unavailable."),
    Column::integer("Allowed Disruptions", |row| {
        row.number("status.disruptionsAllowed")
    })
    .about("The number of pods that may be evicted now."),
    Column::AGE,
];

fn validate(spec: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    let (available, unavailable) = (spec.get("minAvailable"), spec.get("maxUnavailable"));
    if available.exists() && unavailable.exists() {
        errors.invalid(
            spec,
            "must not have both `minAvailable` and `maxUnavailable`",
        );
    }
    workload::portion(&available, errors);
    workload::portion(&unavailable, errors);
    selector::label_selector(&spec.get("selector"), errors);
    errors.optional_one_of(
        &spec.get("unhealthyPodEvictionPolicy"),
        &["AlwaysAllow", "IfHealthyBudget"],
    );
}

fn validate_status(new: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    let status = new.get("status");
    condition::conditions(&status.get("conditions"), errors);
    for count in [
        "disruptionsAllowed",
        "currentHealthy",
        "desiredHealthy",
        "expectedPods",
    ] {
        errors.not_negative(&status.get(count));
    }
}
