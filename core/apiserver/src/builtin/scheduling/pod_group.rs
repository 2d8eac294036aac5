//! PodGroup.
//!
//! Sources: `pkg/apis/scheduling/validation/validation.go` and
//! `pkg/registry/scheduling/podgroup/strategy.go`.

use crate::{
    builtin::Rules,
    extend::{FieldMask, Resource},
    tables::{Column, Row},
    validation::{Errors, Field, condition, name},
};
use luthier_object::kinds::Kind;
use std::sync::Arc;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    let status =
        Rules::new(|new, _, errors| condition::conditions(&new.dig("status.conditions"), errors));
    Rules::of_spec(validate).resource(kind, COLUMNS).with_part(
        "status",
        FieldMask::STATUS.without_metadata(),
        status,
    )
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Policy", |row| {
        if row.has("spec.schedulingPolicy.gang") {
            "Gang".into()
        } else {
            "Basic".into()
        }
    })
    .about("The scheduling policy."),
    Column::string("Workload", |row| {
        row.or("spec.podGroupTemplateRef.workload.workloadName", "<none>")
    })
    .about("The Workload that has the group's template."),
    Column::string("Status", state).about("The result of scheduling."),
    Column::AGE,
];

fn state(row: Row<'_>) -> String {
    let scheduled = match &*row.condition("PodGroupScheduled").text("status") {
        "" => "Pending",
        "True" => "Scheduled",
        _ => "Unschedulable",
    };
    row.condition("DisruptionTarget").or("reason", scheduled)
}

fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    if old.is_some() {
        return errors.immutable(spec, old, &["podGroupTemplateRef", "schedulingPolicy"]);
    }
    let (source, policy) = (
        spec.get("podGroupTemplateRef"),
        spec.get("schedulingPolicy"),
    );
    if source.get("workload").exists() {
        errors.required_format(&source.dig("workload.workloadName"), name::subdomain);
        errors.required_format(&source.dig("workload.podGroupTemplateName"), name::label);
    } else if source.exists() {
        errors.invalid(&source, "must have `workload`");
    }
    if policy.get("gang").exists() == policy.get("basic").exists() {
        errors.invalid(&policy, "must have exactly one of `basic` and `gang`");
    }
    let count = policy.dig("gang.minCount");
    match count.number() {
        Some(0) => errors.required(&count, ""),
        _ => errors.positive(&count),
    }
}
