//! DaemonSet.
//!
//! Sources: `pkg/apis/apps/validation/validation.go` and `pkg/registry/apps/daemonset/strategy.go`.

use super::{SELECTOR, validate_selector};
use crate::{
    builtin::{Rules, core::pod::template, rules::is_changed, workload},
    extend::{Context, Resource},
    request::Write,
    tables::Column,
    validation::{Errors, Field},
};
use luthier_object::{kinds::Kind, tree::Tree};
use std::sync::Arc;

/// The annotation that counts the changes of the template.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    let status = Rules::new(|new, old, errors| {
        workload::validate_status(new, old, &[], errors);
    });
    Rules::of_spec(validate)
        .with_prepare(prepare)
        .with_warnings(warnings)
        .resource(kind, COLUMNS)
        .with_status(status.with_prepare(prepare))
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::integer("Desired", |row| row.number("status.desiredNumberScheduled"))
        .like("apps.v1.DaemonSetStatus.desiredNumberScheduled"),
    Column::integer("Current", |row| row.number("status.currentNumberScheduled"))
        .like("apps.v1.DaemonSetStatus.currentNumberScheduled"),
    Column::integer("Ready", |row| row.number("status.numberReady"))
        .like("apps.v1.DaemonSetStatus.numberReady"),
    Column::integer("Up-to-date", |row| {
        row.number("status.updatedNumberScheduled")
    })
    .like("apps.v1.DaemonSetStatus.updatedNumberScheduled"),
    Column::integer("Available", |row| row.number("status.numberAvailable"))
        .like("apps.v1.DaemonSetStatus.numberAvailable"),
    Column::string("Node Selector", |row| {
        row.labels("spec.template.spec.nodeSelector")
    })
    .like("core.v1.PodSpec.nodeSelector"),
    Column::AGE,
    Column::CONTAINERS,
    Column::IMAGES,
    SELECTOR.like("apps.v1.DaemonSetSpec.selector"),
];

fn prepare(cx: &Context, write: &Write<'_>, new: &mut Tree) {
    workload::prepare(cx, write, new);
    let base = write.old.unwrap_or(new);
    let generation = base.text(
        base.root(),
        &["metadata", "annotations", TEMPLATE_GENERATION],
    );
    let step = is_changed(&Field::root(new), Some(&Field::root(base)), "spec.template");
    let generation = generation
        .parse()
        .unwrap_or(1_i64)
        .max(1)
        .saturating_add(step.into());
    let metadata = new.object_at(new.root(), "metadata");
    let annotations = new.object_at(metadata, "annotations");
    new.set(annotations, TEMPLATE_GENERATION, &generation.to_string());
}

fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    errors.immutable(spec, old, &["selector"]);
    validate_selector(spec, errors);
    workload::validate_template(spec, old, errors);
    workload::validate_long_running(spec, errors);
    errors.not_negative(&spec.get("minReadySeconds"));
    errors.not_negative(&spec.get("revisionHistoryLimit"));
    let strategy = spec.get("updateStrategy");
    match &*strategy.get("type").text() {
        "OnDelete" => {}
        "RollingUpdate" => {
            let unavailable = strategy.dig("rollingUpdate.maxUnavailable");
            let surge = strategy.dig("rollingUpdate.maxSurge");
            match [&unavailable, &surge].map(|field| workload::portion(field, errors)) {
                [0, 0] => errors.required(&unavailable, "must not be 0 together with `maxSurge`"),
                [0, _] | [_, 0] => {}
                _ => errors.invalid(&surge, "must be 0 unless `maxUnavailable` is 0"),
            }
        }
        _ => errors.not_supported(&strategy, &["RollingUpdate", "OnDelete"]),
    }
}

fn warnings(new: &Field<'_>, old: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    if is_changed(new, old, "spec.template") {
        template::warnings(&new.dig("spec.template"), warnings);
    }
}
