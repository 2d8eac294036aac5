//! The group `autoscaling`: HorizontalPodAutoscaler. Objects of version 1 are stored, validated
//! and printed as version 2.
//!
//! Sources: `pkg/apis/autoscaling/validation/validation.go` and
//! `pkg/registry/autoscaling/horizontalpodautoscaler/strategy.go`.

mod conversion;
mod spec;

use crate::{
    builtin::{Rules, empty::null_if_empty, gated::drop_gated},
    extend::{Context, Extensions},
    request::Write,
    tables::{Column, Row, or_none},
    validation::{Errors, Field},
};
use luthier_object::tree::Tree;
use std::sync::Arc;

const GROUP: &str = "autoscaling";
const PLURAL: &str = "horizontalpodautoscalers";
const MAX_LISTED_METRICS: usize = 2;

pub(super) fn install(extensions: &mut Extensions) {
    let v2 = extensions.enabled.resource(GROUP, "v2", PLURAL).cloned();
    extensions.add_builtin(GROUP, PLURAL, &|kind| {
        let (rules, status) = match &*kind.version {
            "v1" => (V1, STATUS.with_prepare(keep_annotations)),
            _ => (V2, STATUS),
        };
        let stored = v2.clone().unwrap_or_else(|| kind.clone());
        rules
            .resource(kind, COLUMNS)
            .with_status(status)
            .with_storage(stored, Arc::new(conversion::Versions))
    });
}

const V2: Rules = Rules::of_spec(spec::validate)
    .with_defaults(|new| drop_gated(new, None, "metadata.annotations", &conversion::ANNOTATIONS));
const V1: Rules = Rules::new(validate_v1)
    .with_defaults(conversion::round_trip)
    .with_prepare(keep_annotations);
const STATUS: Rules = Rules::new(|new, _, errors| {
    errors.not_negative(&new.dig("status.currentReplicas"));
    errors.not_negative(&new.dig("status.desiredReplicas"));
})
.with_prepare(|_, write, new| null_if_empty(new, write.old, "status.currentMetrics"));

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Reference", |row| {
        let target = row.get("spec.scaleTargetRef");
        format!("{}/{}", target.text("kind"), target.text("name"))
    })
    .like("autoscaling.v2.HorizontalPodAutoscalerSpec.scaleTargetRef"),
    Column::string("Targets", |row| match &*row.text("apiVersion") {
        "autoscaling/v1" => targets(Row::new(&conversion::as_v2(row.object), row.now)),
        _ => targets(row),
    })
    .like("autoscaling.v2.HorizontalPodAutoscalerSpec.metrics"),
    Column::string("MinPods", |row| row.or("spec.minReplicas", "<unset>"))
        .like("autoscaling.v2.HorizontalPodAutoscalerSpec.minReplicas"),
    Column::integer("MaxPods", |row| row.number("spec.maxReplicas"))
        .declared_as("string")
        .like("autoscaling.v2.HorizontalPodAutoscalerSpec.maxReplicas"),
    Column::integer("Replicas", |row| row.number("status.currentReplicas"))
        .declared_as("string")
        .like("autoscaling.v2.HorizontalPodAutoscalerStatus.currentReplicas"),
    Column::AGE,
];

fn targets(row: Row<'_>) -> String {
    let (metrics, current) = (
        row.items("spec.metrics"),
        row.items("status.currentMetrics"),
    );
    let listed = metrics.iter().take(MAX_LISTED_METRICS).enumerate();
    let listed = Vec::from_iter(listed.map(|(index, metric)| target(*metric, current.get(index))))
        .join(", ");
    match metrics.len().saturating_sub(MAX_LISTED_METRICS) {
        0 => or_none(listed),
        rest => format!("{listed} + {rest} more..."),
    }
}

/// Formats the current and the desired value of a metric.
fn target(metric: Row<'_>, status: Option<&Row<'_>>) -> String {
    let Some(field) = spec::source_field(&metric.text("type")) else {
        return "<unknown type>".into();
    };
    let source = metric.get(field);
    let (amount, unit, suffix) = match (field, source.has("target.averageValue")) {
        ("external" | "object", true) => ("averageValue", "", " (avg)"),
        ("external" | "object", false) => ("value", "", ""),
        (_, true) => ("averageValue", "", ""),
        (_, false) => ("averageUtilization", "%", ""),
    };
    let status = status
        .map(|status| status.get(field))
        .filter(|status| status.has(""));
    let current = match status.map(|status| status.get("current").some(amount)) {
        Some(Some(value)) => value + unit,
        Some(None) if unit.is_empty() && suffix.is_empty() => "<nil>".into(),
        _ => "<unknown>".into(),
    };
    let resource = source
        .some("name")
        .map_or_else(String::new, |name| name + ": ");
    format!(
        "{resource}{current}/{}{unit}{suffix}",
        source.get("target").text(amount)
    )
}

/// Extends the field masks of version 1 to the parts of spec and status that it has as annotations.
fn keep_annotations(_: &Context, write: &Write<'_>, new: &mut Tree) {
    let kept = match write.subresource {
        "status" => [conversion::METRICS, conversion::BEHAVIOR],
        _ => [conversion::CURRENT, conversion::CONDITIONS],
    };
    let metadata = new.object_at(new.root(), "metadata");
    let annotations = new.object_at(metadata, "annotations");
    for name in kept {
        new.remove(annotations, name);
        if let Some(old) = write.old
            && let Some(at) = old.path(&["metadata", "annotations", name])
        {
            new.graft(annotations, name, old, at);
        }
    }
}

fn validate_v1(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let convert = |object: &Field<'_>| conversion::as_v2(object.position().0);
    V2.check(&convert(new), old.map(convert).as_ref(), errors);
}
