//! ReplicationController.
//!
//! Sources: `ValidateReplicationController` in `pkg/apis/core/validation/validation.go` and
//! `pkg/registry/core/replicationcontroller/strategy.go`.

use crate::{
    builtin::{Rules, workload},
    extend::Resource,
    request::Policy,
    tables::Column,
    validation::{Errors, Field},
};
use luthier_object::kinds::Kind;
use std::sync::Arc;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    let status = Rules::new(|new, old, errors| {
        workload::validate_status(new, old, &["fullyLabeledReplicas"], errors);
    });
    let mut resource = Rules::of_spec(validate)
        .with_prepare(workload::prepare)
        .with_warnings(warnings)
        .resource(kind, COLUMNS);
    resource.propagation = Some(Policy::Orphan);
    resource.with_status(status)
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::integer("Desired", |row| row.number("spec.replicas"))
        .like("core.v1.ReplicationControllerSpec.replicas"),
    Column::integer("Current", |row| row.number("status.replicas"))
        .like("core.v1.ReplicationControllerStatus.replicas"),
    Column::integer("Ready", |row| row.number("status.readyReplicas"))
        .like("core.v1.ReplicationControllerStatus.readyReplicas"),
    Column::AGE,
    Column::CONTAINERS,
    Column::IMAGES,
    Column::string("Selector", |row| row.labels("spec.selector"))
        .like("core.v1.ReplicationControllerSpec.selector")
        .wide(),
];

fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    errors.not_negative(&spec.get("minReadySeconds"));
    errors.not_negative(&spec.get("replicas"));
    let selector = spec.get("selector");
    let labels = spec.dig("template.metadata.labels");
    errors.require(&selector);
    if !spec.get("template").exists() {
        return errors.required(&spec.get("template"), "");
    }
    if !selector
        .entries()
        .all(|(key, value)| labels.get(key).exists() && labels.get(key).same(&value))
    {
        errors.invalid(&labels, "`selector` does not match template `labels`");
    }
    workload::validate_template(spec, old, errors);
    workload::validate_long_running(spec, errors);
}

fn warnings(new: &Field<'_>, old: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    // In an update of this kind, Kubernetes warns about the old template.
    workload::warnings(old.unwrap_or(new), old.map(|_| new), warnings);
}
