//! StatefulSet.
//!
//! Sources: `pkg/apis/apps/validation/validation.go` and
//! `pkg/registry/apps/statefulset/strategy.go`.

use super::{READY, required_selector};
use crate::{
    builtin::{
        Rules,
        core::{claim, pod::template},
        rules::is_changed,
        workload,
    },
    extend::Resource,
    tables::Column,
    validation::{Errors, Field, name},
};
use luthier_object::kinds::Kind;
use std::sync::Arc;

/// The fields of the spec that an update can change.
const MUTABLE: [&str; 7] = [
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
];

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    let status = Rules::new(|new, old, errors| {
        workload::validate_status(new, old, &["currentReplicas", "updatedReplicas"], errors);
    });
    Rules::of_spec(validate)
        .with_prepare(workload::prepare)
        .with_warnings(warnings)
        .resource(kind, COLUMNS)
        .with_name_rule(name::label)
        .with_status(status)
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    READY,
    Column::AGE,
    Column::CONTAINERS,
    Column::IMAGES,
];

fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let order = spec.get("podManagementPolicy");
    if !matches!(&*order.text(), "OrderedReady" | "Parallel") {
        errors.invalid(&order, "must be OrderedReady or Parallel");
    }
    validate_strategy(&spec.get("updateStrategy"), errors);
    let retention = spec.get("persistentVolumeClaimRetentionPolicy");
    for event in ["whenDeleted", "whenScaled"] {
        errors.optional_one_of(&retention.get(event), &["Retain", "Delete"]);
    }
    for path in ["replicas", "minReadySeconds", "ordinals.start"] {
        errors.not_negative(&spec.dig(path));
    }
    let changes_pods =
        is_changed(spec, old, "template") || is_changed(spec, old, "volumeClaimTemplates");
    if required_selector(spec, errors) && changes_pods {
        let claims = spec.get("volumeClaimTemplates").each();
        let claims = Vec::from_iter(claims.map(|claim| claim.dig("metadata.name").string()));
        // The old template excuses no fault that comes from a new claim.
        let before = old
            .filter(|_| !is_changed(spec, old, "volumeClaimTemplates"))
            .map(|old| old.get("template"));
        template::validate_with_claims(&spec.get("template"), before.as_ref(), &claims, errors);
    }
    workload::validate_long_running(spec, errors);
    match old {
        None => {
            let service = spec.get("serviceName");
            if !service.is_empty() {
                errors.format(&service, name::label);
            }
            for claim in spec.get("volumeClaimTemplates").items() {
                claim::validate_spec(&claim.get("spec"), errors);
            }
        }
        Some(old) if spec.same_except(old, &MUTABLE) => {}
        // Operators match on the start of this text.
        Some(_) => {
            let fields = MUTABLE.join("', '");
            errors.forbidden(
                spec,
                format!(
                    "updates to statefulset spec for fields other than '{fields}' are forbidden"
                ),
            );
        }
    }
}

fn validate_strategy(strategy: &Field<'_>, errors: &mut Errors) {
    let rolling = strategy.get("rollingUpdate");
    match &*strategy.get("type").text() {
        "OnDelete" if rolling.exists() => {
            errors.invalid(&rolling, "must be absent when `type` is OnDelete");
        }
        "OnDelete" => {}
        "RollingUpdate" => {
            errors.not_negative(&rolling.get("partition"));

            // 0 gives only a warning. By default Kubernetes drops this field before it validates
            // it (pkg/registry/apps/statefulset/strategy.go), and LeaderWorkerSet relies on that:
            // it passes on the 0 of its own rollouts that surge.
            workload::portion(&rolling.get("maxUnavailable"), errors);
        }
        _ => errors.invalid(strategy, "must have the type RollingUpdate or OnDelete"),
    }
}

fn warnings(new: &Field<'_>, old: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    if is_changed(new, old, "metadata.generation") {
        template::warnings(&new.dig("spec.template"), warnings);
    }
    for claim in new.dig("spec.volumeClaimTemplates").items() {
        claim::spec_warnings(&claim.get("spec"), warnings);
    }
    if new.dig("spec.revisionHistoryLimit").int() < 0 {
        warnings.push(
            "spec.revisionHistoryLimit: no revision is ever deleted under a negative limit".into(),
        );
    }

    let path = "spec.updateStrategy.rollingUpdate.maxUnavailable";
    let unavailable = new.dig(path);
    let is_zero = unavailable.number() == Some(0) || unavailable.text() == "0%";
    if is_zero && is_changed(new, old, path) {
        warnings.push(format!(
            "{path}: 0 counts as 1, because a pod is deleted before it is replaced"
        ));
    }
}
