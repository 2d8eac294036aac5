//! Validates Deployments, ReplicaSets, ReplicationControllers, StatefulSets, DaemonSets and
//! ControllerRevisions.

use super::{
    claim,
    field::{Errors, Field},
    internal, name, pod,
    selector::{label_selector, selects},
};
use crate::{status::FieldError, tree::Kind};

const MISMATCH: &str = "`selector` does not match template `labels`";

/// Checks that the selector matches the template's labels.
pub(super) fn matches(selector: &Field<'_>, template: &Field<'_>, errors: &mut Errors) {
    let metadata = template.get("metadata");
    let labels = metadata.get("labels");
    let all = selector.exists()
        && selector.get("matchLabels").is_empty()
        && selector.get("matchExpressions").is_empty();
    if !all && (!selector.exists() || !selects(selector, &labels)) {
        mismatch(&labels, errors);
    }
}

fn mismatch(labels: &Field<'_>, errors: &mut Errors) {
    errors.invalid_as(labels, internal::map(labels), MISMATCH);
}

/// Validates a workload's required selector and the template that it must match. `of` names the
/// workload in messages; `bad` is the detail for a malformed selector.
fn selected(spec: &Field<'_>, of: &str, bad: &str, errors: &mut Errors) -> bool {
    let selector = spec.get("selector");
    if !selector.exists() {
        errors.required(&selector, "");
        matches(&selector, &spec.get("template"), errors);
        return true;
    }
    let before = errors.0.len();
    label_selector(&selector, errors);
    let good = errors.0.len() == before;
    if selector.get("matchLabels").is_empty() && selector.get("matchExpressions").is_empty() {
        errors.invalid(&selector, format!("empty selector is invalid for {of}"));
    }
    match good {
        true => matches(&selector, &spec.get("template"), errors),
        false => errors.invalid(&selector, bad),
    }
    good
}

/// Requires a template whose pods run until they are deleted.
fn runs_always(template: &Field<'_>, of: &str, errors: &mut Errors) {
    let spec = template.get("spec");
    let restart = spec.get("restartPolicy");
    if restart.text() != "Always" {
        errors.not_supported(&restart, &["Always"]);
    }
    let deadline = spec.get("activeDeadlineSeconds");
    if deadline.exists() {
        let detail = format!("activeDeadlineSeconds in {of} is not Supported");
        errors.forbidden(&deadline, detail);
    }
}

fn not_negative(parent: &Field<'_>, fields: &[&str], errors: &mut Errors) {
    for field in fields {
        errors.not_negative(&parent.get(field));
    }
}

pub(super) fn deployment(object: &Field<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    errors.not_negative(&spec.get("replicas"));
    let template = spec.get("template");
    if selected(&spec, "deployment", "invalid label selector", errors) {
        pod::template(&template, errors);
        runs_always(&template, "ReplicaSet", errors);
    }
    let strategy = spec.get("strategy");
    let rolling = strategy.get("rollingUpdate");
    match &*strategy.get("type").text() {
        "Recreate" if rolling.exists() => {
            let detail = "may not be specified when strategy `type` is 'Recreate'";
            errors.forbidden(&rolling, detail);
        }
        "Recreate" => {}
        "RollingUpdate" if !rolling.exists() => {
            errors.required(&rolling, "this should be defaulted and never be nil");
        }
        "RollingUpdate" => {
            let (down, up) = (rolling.get("maxUnavailable"), rolling.get("maxSurge"));
            share(&down, errors);
            share(&up, errors);
            if share_of(&down) == 0 && share_of(&up) == 0 {
                errors.invalid(&down, "may not be 0 when `maxSurge` is 0");
            }
            at_most_all(&down, errors);
        }
        _ => errors.push(FieldError::not_supported(
            strategy.path(),
            internal::show(&strategy, "apps.DeploymentStrategy"),
            &["Recreate", "RollingUpdate"],
        )),
    }
    not_negative(&spec, &["minReadySeconds", "revisionHistoryLimit"], errors);
    let deadline = spec.get("progressDeadlineSeconds");
    errors.not_negative(&deadline);
    let ready = spec.get("minReadySeconds").number().unwrap_or(0);
    if deadline.number().is_some_and(|d| d <= ready) {
        errors.invalid(&deadline, "must be greater than minReadySeconds");
    }
}

pub(super) fn replica_set(object: &Field<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    not_negative(&spec, &["replicas", "minReadySeconds"], errors);
    if selected(&spec, "deployment", "invalid label selector", errors) {
        let template = spec.get("template");
        pod::template(&template, errors);
        runs_always(&template, "ReplicaSet", errors);
    }
}

pub(super) fn replication_controller(object: &Field<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    errors.not_negative(&spec.get("minReadySeconds"));
    let selector = spec.get("selector");
    if selector.is_empty() {
        errors.required(&selector, "");
    }
    let replicas = spec.get("replicas");
    match replicas.exists() {
        true => errors.not_negative(&replicas),
        false => errors.required(&replicas, ""),
    }
    let template = spec.get("template");
    if !template.exists() {
        return errors.required(&template, "");
    }
    let metadata = template.get("metadata");
    let has = metadata.get("labels");
    let found = |key: &str, value: &str| has.get(key).text() == value;
    if !selector
        .entries()
        .all(|(key, value)| found(key, &value.text()))
    {
        mismatch(&has, errors);
    }
    pod::template(&template, errors);
    runs_always(&template, "ReplicationController", errors);
}

pub(super) fn daemon_set(object: &Field<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    let (selector, template) = (spec.get("selector"), spec.get("template"));
    let before = errors.0.len();
    label_selector(&selector, errors);
    let empty =
        selector.get("matchLabels").is_empty() && selector.get("matchExpressions").is_empty();
    if errors.0.len() == before {
        matches(&selector, &template, errors);
    }
    if selector.exists() && empty {
        errors.invalid(&selector, "empty selector is invalid for daemonset");
    }
    pod::template(&template, errors);
    runs_always(&template, "DaemonSet", errors);
    errors.not_negative(&spec.get("minReadySeconds"));
    let strategy = spec.get("updateStrategy");
    let rolling = strategy.get("rollingUpdate");
    match &*strategy.get("type").text() {
        "OnDelete" => {}
        "RollingUpdate" if !rolling.exists() => errors.required(&rolling, ""),
        "RollingUpdate" => {
            let (down, up) = (rolling.get("maxUnavailable"), rolling.get("maxSurge"));
            share(&down, errors);
            share(&up, errors);
            at_most_all(&down, errors);
            at_most_all(&up, errors);
            match (share_of(&down) != 0, share_of(&up) != 0) {
                (true, true) => {
                    errors.invalid(&up, "may not be set when maxUnavailable is non-zero");
                }
                (false, false) => errors.required(&down, "cannot be 0 when maxSurge is 0"),
                _ => {}
            }
        }
        _ => errors.push(FieldError::not_supported(
            strategy.path(),
            internal::show(&strategy, "apps.DaemonSetUpdateStrategy"),
            &["RollingUpdate", "OnDelete"],
        )),
    }
    errors.not_negative(&spec.get("revisionHistoryLimit"));
}

pub(super) fn stateful_set(object: &Field<'_>, is_new: bool, errors: &mut Errors) {
    let spec = object.get("spec");
    let order = spec.get("podManagementPolicy");
    match &*order.text() {
        "" => errors.required(&order, ""),
        "OrderedReady" | "Parallel" => {}
        _ => errors.invalid(&order, "must be 'OrderedReady' or 'Parallel'"),
    }
    let strategy = spec.get("updateStrategy");
    let rolling = strategy.get("rollingUpdate");
    match &*strategy.get("type").text() {
        "" => errors.required(&strategy, ""),
        "OnDelete" if rolling.exists() => {
            let shown = internal::show(&rolling, "apps.RollingUpdateStatefulSetStrategy");
            let detail = "only allowed for updateStrategy 'RollingUpdate'";
            errors.invalid_as(&rolling, shown, detail);
        }
        "OnDelete" => {}
        "RollingUpdate" => {
            errors.not_negative(&rolling.get("partition"));
            let down = rolling.get("maxUnavailable");
            if down.exists() {
                share(&down, errors);
                if share_of(&down) == 0 {
                    errors.invalid(&down, "cannot be 0");
                }
                at_most_all(&down, errors);
            }
        }
        _ => {
            let shown = internal::show(&strategy, "apps.StatefulSetUpdateStrategy");
            errors.invalid_as(&strategy, shown, "must be 'RollingUpdate' or 'OnDelete'");
        }
    }
    let retention = spec.get("persistentVolumeClaimRetentionPolicy");
    for field in ["whenDeleted", "whenScaled"] {
        let policy = retention.get(field);
        if retention.exists() && !matches!(&*policy.text(), "Retain" | "Delete") {
            errors.not_supported(&policy, &["Retain", "Delete"]);
        }
    }
    let claims = spec.get("volumeClaimTemplates");
    if is_new {
        for template in claims.items() {
            claim::claim_spec(&template.get("spec"), errors);
        }
    }
    not_negative(&spec, &["replicas", "minReadySeconds"], errors);
    errors.not_negative(&spec.get("ordinals").get("start"));
    let service = spec.get("serviceName");
    if is_new && !service.is_empty() {
        errors.faults(&service, name::label(&service.text()));
    }
    let template = spec.get("template");
    if selected(&spec, "statefulset", "", errors) {
        let claims: Vec<String> = claims
            .items()
            .map(|c| c.get("metadata").get("name").text().into_owned())
            .collect();
        pod::template_with(&template, &claims, errors);
        // Kubernetes checks these twice.
        pod::template_metadata(&template, errors);
    }
    runs_always(&template, "StatefulSet", errors);
}

/// Validates an integer or a percentage.
pub(super) fn share(target: &Field<'_>, errors: &mut Errors) {
    match target.kind() {
        Some(Kind::String) => errors.faults(target, name::percent(&target.text())),
        _ => errors.not_negative(target),
    }
}

fn percent_of(target: &Field<'_>) -> Option<i64> {
    let text = target.text();
    let digits = text.strip_suffix('%')?;
    digits.parse().ok()
}

fn share_of(target: &Field<'_>) -> i64 {
    let number = || target.number().or_else(|| target.text().parse().ok());
    percent_of(target).or_else(number).unwrap_or(0)
}

pub(super) fn at_most_all(target: &Field<'_>, errors: &mut Errors) {
    if percent_of(target).is_some_and(|p| p > 100) {
        errors.invalid(target, "must not be greater than 100%");
    }
}

/// Rejects a change to the selector of a Deployment, ReplicaSet or DaemonSet.
pub(super) fn keeps_selector(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    let (new, old) = (new.get("spec"), old.get("spec"));
    errors.unchanged(&new.get("selector"), &old.get("selector"));
}

pub(super) fn stateful_set_update(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    stateful_set(new, false, errors);
    const FREE: [&str; 7] = [
        "replicas",
        "template",
        "updateStrategy",
        "minReadySeconds",
        "ordinals",
        "revisionHistoryLimit",
        "persistentVolumeClaimRetentionPolicy",
    ];
    let (new, old) = (new.get("spec"), old.get("spec"));
    let fields = new.entries().chain(old.entries()).map(|(name, _)| name);
    let changed = |name: &&str| !FREE.contains(name) && !new.get(name).same(&old.get(name));
    if fields.into_iter().any(|name| changed(&name)) {
        errors.forbidden(
            &new,
            "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden",
        );
    }
}

/// Validates the counts in a workload's status.
pub(super) fn status(kind: &str, new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    let (status, before) = (new.get("status"), old.get("status"));
    let counts: &[&str] = match kind {
        "deployments" => &[
            "observedGeneration",
            "replicas",
            "updatedReplicas",
            "readyReplicas",
            "availableReplicas",
            "unavailableReplicas",
            "terminatingReplicas",
            "collisionCount",
        ],
        "statefulsets" => &[
            "replicas",
            "readyReplicas",
            "currentReplicas",
            "updatedReplicas",
            "availableReplicas",
            "observedGeneration",
            "collisionCount",
        ],
        "daemonsets" => &[
            "currentNumberScheduled",
            "numberMisscheduled",
            "desiredNumberScheduled",
            "numberReady",
            "observedGeneration",
            "updatedNumberScheduled",
            "numberAvailable",
            "numberUnavailable",
            "collisionCount",
        ],
        _ => &[
            "replicas",
            "fullyLabeledReplicas",
            "readyReplicas",
            "availableReplicas",
            "observedGeneration",
            "terminatingReplicas",
        ],
    };
    not_negative(&status, counts, errors);
    let count = |name: &str| status.get(name).number().unwrap_or(0);
    if kind != "daemonsets" {
        let parts: &[&str] = match kind {
            "deployments" => &["updatedReplicas", "readyReplicas", "availableReplicas"],
            "statefulsets" => &[
                "readyReplicas",
                "currentReplicas",
                "updatedReplicas",
                "availableReplicas",
            ],
            _ => &["fullyLabeledReplicas", "readyReplicas", "availableReplicas"],
        };
        for part in parts {
            if count(part) > count("replicas") {
                let detail = "cannot be greater than status.replicas";
                errors.invalid(&status.get(part), detail);
            }
        }
        if count("availableReplicas") > count("readyReplicas") {
            let ready = match kind {
                "statefulsets" => "status.readyReplicas",
                _ => "readyReplicas",
            };
            let detail = format!("cannot be greater than {ready}");
            errors.invalid(&status.get("availableReplicas"), detail);
        }
    }
    let collisions = |status: &Field<'_>| status.get("collisionCount").number();
    if collisions(&before).is_some_and(|b| collisions(&status).is_none_or(|n| n < b)) {
        let shown = collisions(&status).unwrap_or(0);
        errors.invalid_as(
            &status.get("collisionCount"),
            shown,
            "cannot be decremented",
        );
    }
}

pub(super) fn revision(object: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    errors.not_negative(&object.get("revision"));
    let data = object.get("data");
    match old {
        Some(old) => errors.unchanged(&data, &old.get("data")),
        None if !data.exists() => errors.required(&data, "data is mandatory"),
        None if data.kind() != Some(Kind::Object) => {
            errors.required(&data, "data must be a valid JSON object");
        }
        None => {}
    }
}
