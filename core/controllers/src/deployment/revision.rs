//! The revisions of a Deployment: matching a ReplicaSet to a template, naming it, and the
//! annotations that `kubectl rollout history` and `undo` read.
//!
//! Source: `pkg/controller/deployment/util/deployment_util.go`.

use crate::template::hash;
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, ReplicaSet, ReplicaSetSpec},
        core::v1::PodTemplateSpec,
    },
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use luthier_kube::VersionedField;
use std::{collections::BTreeMap, sync::Arc};

/// The label that distinguishes the pods of different revisions.
pub(crate) const HASH: &str = "pod-template-hash";
pub(crate) const REVISION: &str = "deployment.kubernetes.io/revision";
pub(crate) const HISTORY: &str = "deployment.kubernetes.io/revision-history";
pub(crate) const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
pub(crate) const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";

/// Annotations of a Deployment that are not copied to its ReplicaSets.
const NOT_COPIED: [&str; 6] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    "deprecated.deployment.rollback.to",
];

/// The maximum length of the [`HISTORY`] annotation.
const MAX_HISTORY_BYTES: usize = 2000;

type StringMap = BTreeMap<String, String>;

/// Returns whether two templates are equal apart from the [`HASH`] label.
pub(crate) fn equal_ignoring_hash(a: &PodTemplateSpec, b: &PodTemplateSpec) -> bool {
    labels_without_hash(a).eq(labels_without_hash(b))
        && template_annotations(a).eq(template_annotations(b))
        && a.spec == b.spec
}

fn labels_without_hash(template: &PodTemplateSpec) -> impl Iterator<Item = (&String, &String)> {
    let all = template.metadata.iter().flat_map(|m| &m.labels).flatten();
    all.filter(|(key, _)| *key != HASH)
}

fn template_annotations(template: &PodTemplateSpec) -> impl Iterator<Item = (&String, &String)> {
    let all = template.metadata.iter().flat_map(|m| &m.annotations);
    all.flatten()
}

/// Sorts ReplicaSets by creation time, oldest first, and then by name.
pub(crate) fn sort_by_age(sets: &mut [Arc<ReplicaSet>]) {
    sets.sort_by(|a, b| {
        let key = |s: &Arc<ReplicaSet>| {
            (
                s.metadata.creation_timestamp.clone(),
                s.metadata.name.clone(),
            )
        };
        key(a).cmp(&key(b))
    });
}

/// Returns the revision number in `annotations`, or 0 if there is none.
pub(crate) fn number(annotations: Option<&StringMap>) -> i64 {
    annotations
        .and_then(|a| a.get(REVISION)?.parse().ok())
        .unwrap_or(0)
}

/// Returns the annotations for the ReplicaSet of the current template: those it `has` plus the
/// Deployment's. If `next` is higher than its revision, it gets `next`, and its previous revision
/// is appended to the history.
pub(crate) fn annotations(d: &Deployment, has: Option<&StringMap>, next: i64) -> StringMap {
    let mut all = has.cloned().unwrap_or_default();
    for (k, v) in d.metadata.annotations.iter().flatten() {
        if !NOT_COPIED.contains(&k.as_str()) {
            all.insert(k.clone(), v.clone());
        }
    }
    let old = number(has);
    if old < next
        && let Some(old) = all.insert(REVISION.to_owned(), next.to_string())
    {
        let past = all.get(HISTORY).map_or("", String::as_str);
        let mut revisions: Vec<&str> = past.split(',').filter(|r| !r.is_empty()).collect();
        revisions.push(&old);
        while revisions.iter().map(|r| r.len() + 1).sum::<usize>() > MAX_HISTORY_BYTES + 1 {
            revisions.remove(0);
        }
        let history = revisions.join(",");
        all.insert(HISTORY.to_owned(), history);
    }
    all
}

/// Records the Deployment's desired and maximum replicas at the time a ReplicaSet is scaled.
pub(crate) fn set_replicas_annotations(all: &mut StringMap, desired: i32, max: i32) {
    all.insert(DESIRED_REPLICAS.to_owned(), desired.to_string());
    all.insert(MAX_REPLICAS.to_owned(), max.to_string());
}

/// Builds the ReplicaSet for the current template.
pub(crate) fn new_set(
    d: &Deployment,
    owner: OwnerReference,
    replicas: i32,
    set_annotations: StringMap,
) -> ReplicaSet {
    let spec = d.spec.optional().cloned().unwrap_or_default();
    let collisions = d
        .status
        .as_ref()
        .and_then(|s| s.collision_count)
        .unwrap_or(0);
    let id = hash(&spec.template, collisions);
    let mut template = spec.template;
    let labels = template
        .metadata
        .get_or_insert_default()
        .labels
        .get_or_insert_default();
    labels.insert(HASH.to_owned(), id.clone());
    let labels = labels.clone();
    let mut selector = spec.selector;
    selector
        .match_labels
        .get_or_insert_default()
        .insert(HASH.to_owned(), id.clone());
    let mut name = d.metadata.name.clone().unwrap_or_default();
    name.truncate(253 - 1 - id.len()); // Object names have at most 253 ASCII characters.
    ReplicaSet {
        metadata: ObjectMeta {
            name: Some(format!("{name}-{id}")),
            namespace: d.metadata.namespace.clone(),
            labels: Some(labels),
            annotations: Some(set_annotations),
            owner_references: Some(vec![owner]),
            ..Default::default()
        },
        spec: VersionedField::present(ReplicaSetSpec {
            replicas: Some(replicas),
            min_ready_seconds: spec.min_ready_seconds,
            selector,
            template: Some(template),
        }),
        status: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(pairs: &[(&str, &str)]) -> StringMap {
        pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect()
    }

    #[test]
    fn rollback_appends_the_old_revision_to_the_history() {
        let mut d = Deployment::default();
        d.metadata.annotations = Some(text(&[
            ("kubernetes.io/change-cause", "undo"),
            (REVISION, "3"),
        ]));
        let has = text(&[(REVISION, "1")]);
        let now = annotations(&d, Some(&has), 4);
        assert_eq!(now[REVISION], "4");
        assert_eq!(now[HISTORY], "1");
        assert_eq!(now["kubernetes.io/change-cause"], "undo");
        let later = annotations(&d, Some(&now), 6);
        assert_eq!(later[HISTORY], "1,4");
        assert_eq!(annotations(&d, Some(&later), 2), later);
    }

    #[test]
    fn overlong_history_drops_its_oldest_revisions() {
        let has = text(&[(REVISION, "1999"), (HISTORY, &vec!["123"; 500].join(","))]);
        let now = annotations(&Deployment::default(), Some(&has), 2000);
        assert!(now[HISTORY].len() <= MAX_HISTORY_BYTES && now[HISTORY].ends_with(",1999"));
    }

    #[test]
    fn template_comparison_ignores_the_hash_label() {
        let mut a = PodTemplateSpec::default();
        let mut b = a.clone();
        b.metadata.get_or_insert_default().labels = Some(text(&[(HASH, "x")]));
        assert!(equal_ignoring_hash(&a, &b));
        a.metadata.get_or_insert_default().labels = Some(text(&[("app", "web")]));
        assert!(!equal_ignoring_hash(&a, &b));
    }
}
