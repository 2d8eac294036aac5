//! ReplicaSet.
//!
//! Sources: `pkg/apis/apps/validation/validation.go` and
//! `pkg/registry/apps/replicaset/strategy.go`.

use super::{SELECTOR, required_selector};
use crate::{
    builtin::{Rules, workload},
    extend::Resource,
    tables::Column,
    validation::{Errors, Field},
};
use luthier_object::kinds::Kind;
use std::sync::Arc;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    let status = Rules::new(|new, old, errors| {
        workload::validate_status(new, old, &["fullyLabeledReplicas"], errors);
    });
    Rules::of_spec(validate)
        .with_prepare(workload::prepare)
        .with_warnings(workload::warnings)
        .resource(kind, COLUMNS)
        .with_status(status)
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::integer("Desired", |row| row.number("spec.replicas"))
        .like("apps.v1.ReplicaSetSpec.replicas"),
    Column::integer("Current", |row| row.number("status.replicas"))
        .like("apps.v1.ReplicaSetStatus.replicas"),
    Column::integer("Ready", |row| row.number("status.readyReplicas"))
        .like("apps.v1.ReplicaSetStatus.readyReplicas"),
    Column::AGE,
    Column::CONTAINERS,
    Column::IMAGES,
    SELECTOR.like("apps.v1.ReplicaSetSpec.selector"),
];

/// Validates the spec of a ReplicaSet, whose fields a Deployment has too.
pub(super) fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    errors.not_negative(&spec.get("replicas"));
    errors.not_negative(&spec.get("minReadySeconds"));
    if required_selector(spec, errors) {
        workload::validate_template(spec, old, errors);
        workload::validate_long_running(spec, errors);
    }
    errors.immutable(spec, old, &["selector"]);
}
