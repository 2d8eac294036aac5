//! Deployment.
//!
//! Sources: `pkg/apis/apps/validation/validation.go` and
//! `pkg/registry/apps/deployment/strategy.go`.

use super::{READY, SELECTOR, replica_set};
use crate::{
    builtin::{Rules, rules::is_changed, workload},
    extend::{FieldMask, Resource},
    tables::Column,
    validation::{Errors, Field},
};
use luthier_object::kinds::Kind;
use std::sync::Arc;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    let status = Rules::new(|new, old, errors| {
        workload::validate_status(new, old, &["updatedReplicas"], errors);
    });
    Rules::of_spec(validate)
        .with_prepare(workload::prepare)
        .with_warnings(workload::warnings)
        .with_generation(is_new_generation)
        .resource(kind, COLUMNS)
        .with_part(
            "status",
            FieldMask::STATUS.with_fixed_metadata(&["labels"]),
            status,
        )
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    READY,
    Column::integer("Up-to-date", |row| row.number("status.updatedReplicas"))
        .declared_as("string")
        .like("apps.v1.DeploymentStatus.updatedReplicas"),
    Column::integer("Available", |row| row.number("status.availableReplicas"))
        .declared_as("string")
        .like("apps.v1.DeploymentStatus.availableReplicas"),
    Column::AGE,
    Column::CONTAINERS,
    Column::IMAGES,
    SELECTOR.like("apps.v1.DeploymentSpec.selector"),
];

/// Counts annotations too, because the controller copies them to the ReplicaSets.
fn is_new_generation(new: &Field<'_>, old: &Field<'_>) -> bool {
    is_changed(new, Some(old), "spec") || is_changed(new, Some(old), "metadata.annotations")
}

fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    replica_set::validate(spec, old, errors);
    let strategy = spec.get("strategy");
    let rolling = strategy.get("rollingUpdate");
    match &*strategy.get("type").text() {
        "Recreate" if rolling.exists() => {
            errors.forbidden(&rolling, "must be absent when `type` is Recreate");
        }
        "Recreate" => {}
        "RollingUpdate" => {
            let unavailable = rolling.get("maxUnavailable");
            let surge = workload::count_or_percent(&rolling.get("maxSurge"), errors);
            if workload::portion(&unavailable, errors) == 0 && surge == 0 {
                errors.invalid(&unavailable, "must not be 0 together with `maxSurge`");
            }
        }
        _ => errors.not_supported(&strategy, &["Recreate", "RollingUpdate"]),
    }
    errors.not_negative(&spec.get("revisionHistoryLimit"));
    let deadline = spec.get("progressDeadlineSeconds");
    errors.not_negative(&deadline);
    if deadline.exists() && deadline.int() <= spec.get("minReadySeconds").int() {
        errors.invalid(&deadline, "must exceed `minReadySeconds`");
    }
}
