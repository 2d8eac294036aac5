//! The record that Kubernetes' workload controllers keep of earlier specs.

use super::end_state::{Objects, remove};
use serde_json::Value;
use std::collections::BTreeSet;

/// The kinds whose rollouts wait for ready pods.
const WORKLOADS: [&str; 3] = ["DaemonSet", "Deployment", "StatefulSet"];
/// The longest chain of owners below a workload: a pod's claim, the pod and its ReplicaSet.
const MAX_OWNER_DEPTH: usize = 3;

/// Fields that count the specs that a workload has had.
const COUNTERS: [&str; 5] = [
    "/metadata/annotations/deployment.kubernetes.io~1revision",
    "/metadata/annotations/deployment.kubernetes.io~1revision-history",
    "/metadata/annotations/deprecated.daemonset.template.generation",
    "/metadata/labels/pod-template-generation",
    "/status/collisionCount",
];

/// Returns `objects` without old revisions, and without the volumes that a StatefulSet retains
/// when it is scaled down.
pub(super) fn forget(objects: &Objects) -> Objects {
    let all = || objects.values().flatten();
    let sets: Vec<_> = all().filter(|o| o["kind"] == "StatefulSet").collect();
    let is_retained = |claim: &Value| sets.iter().any(|set| retains(set, claim));
    let is_history = |object: &Value| match object["kind"].as_str() {
        Some("ControllerRevision") => true,
        Some("ReplicaSet") => {
            object["spec"]["replicas"] == 0
                && object["metadata"]["ownerReferences"][0]["kind"] == "Deployment"
        }
        Some("PersistentVolumeClaim") => is_retained(&object["metadata"]),
        Some("PersistentVolume") => is_retained(&object["spec"]["claimRef"]),
        _ => false,
    };

    let mut kept = objects.clone();
    for objects in kept.values_mut() {
        objects.retain(|object| !is_history(object));
        for object in objects {
            COUNTERS.iter().for_each(|pointer| remove(object, pointer));
            if object["kind"] == "Deployment" {
                forget_messages(object);
            }
        }
    }
    kept
}

/// Returns the keys of the workloads that have a pod which is not ready. Their rollouts stop half
/// way, whatever the operator does.
pub(super) fn blocked(objects: &Objects) -> BTreeSet<String> {
    let pods = objects.values().flatten().filter(|it| it["kind"] == "Pod");
    let unready = pods.filter(|pod| {
        let status = &pod["status"];
        status["phase"] == "Pending" || status["phase"] == "Running" && status["ready"] != "True"
    });
    unready
        .filter_map(|pod| workload_of(objects, pod))
        .collect()
}

/// Returns `objects` without the status and the dependents of `workloads`. Their specs remain.
pub(super) fn without_progress(objects: &Objects, workloads: &BTreeSet<String>) -> Objects {
    let mut kept = objects.clone();
    for (key, alike) in &mut kept {
        alike.retain(|it| workload_of(objects, it).is_none_or(|owner| !workloads.contains(&owner)));
        if workloads.contains(key) {
            alike.iter_mut().for_each(|it| remove(it, "/status"));
        }
    }
    kept
}

/// Returns the key of the workload for which the cluster has created `object`.
fn workload_of<'a>(objects: &'a Objects, mut object: &'a Value) -> Option<String> {
    if !matches!(
        object["kind"].as_str()?,
        "PersistentVolumeClaim" | "Pod" | "ReplicaSet"
    ) {
        return None;
    }
    for _ in 0..MAX_OWNER_DEPTH {
        let metadata = &object["metadata"];
        let owner = metadata["ownerReferences"]
            .as_array()?
            .iter()
            .find(|it| it["controller"] == true)?;
        let kind = owner["kind"].as_str()?;
        let key = format!(
            "{kind} {}/{}",
            metadata["namespace"].as_str()?,
            owner["name"].as_str()?
        );
        if WORKLOADS.contains(&kind) {
            return Some(key);
        }
        object = objects.get(&key)?.first()?;
    }
    None
}

/// Removes the messages of the conditions, which depend on the course of the last rollout.
fn forget_messages(deployment: &mut Value) {
    if let Some(Value::Array(conditions)) = deployment.pointer_mut("/status/conditions") {
        for condition in conditions.iter_mut() {
            remove(condition, "/message");
        }
        conditions.sort_by_cached_key(|condition| condition["type"].to_string());
    }
}

/// Returns whether `claim`, a name and a namespace, belongs to a replica that `set` no longer has.
fn retains(set: &Value, claim: &Value) -> bool {
    let metadata = &set["metadata"];
    let spec = &set["spec"];
    let first = spec["ordinals"]["start"].as_u64().unwrap_or(0);
    let current = first..first + spec["replicas"].as_u64().unwrap_or(1);
    let ordinal = |template: &Value| {
        let rest =
            (claim["name"].as_str()?).strip_prefix(template["metadata"]["name"].as_str()?)?;
        let rest = rest
            .strip_prefix('-')?
            .strip_prefix(metadata["name"].as_str()?)?;
        rest.strip_prefix('-')?.parse::<u64>().ok()
    };
    let templates = spec["volumeClaimTemplates"].as_array();
    let mut ordinals = templates.into_iter().flatten().filter_map(ordinal);
    claim["namespace"] == metadata["namespace"] && ordinals.any(|n| !current.contains(&n))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn old_replica_sets_and_retained_claims_are_forgotten_and_current_ones_kept() {
        let owned = json!({ "ownerReferences": [{ "kind": "Deployment" }] });
        let replicas =
            |n| json!({ "kind": "ReplicaSet", "metadata": owned, "spec": { "replicas": n } });
        let claim = |name| json!({ "kind": "PersistentVolumeClaim", "metadata": { "name": name } });
        let set = json!({
            "kind": "StatefulSet", "metadata": { "name": "db" },
            "spec": { "replicas": 1, "volumeClaimTemplates": [{ "metadata": { "name": "data" } }] },
        });
        let current = vec![set, replicas(2), claim("data-db-0"), claim("other-1")];
        let all = [current.clone(), vec![replicas(0), claim("data-db-1")]].concat();
        assert_eq!(forget(&Objects::from([(String::new(), all)]))[""], current);
    }

    #[test]
    fn deployment_is_compared_by_its_conditions_without_their_messages() {
        let state = |conditions: [(&str, &str); 2]| {
            let conditions =
                conditions.map(|(name, text)| json!({ "type": name, "message": text }));
            let object = json!({ "kind": "Deployment", "status": { "conditions": conditions } });
            forget(&Objects::from([(String::new(), vec![object])]))
        };
        let rolled_out = state([("Available", "b"), ("Progressing", "c")]);
        assert_eq!(
            rolled_out,
            state([("Progressing", "a"), ("Available", "b")])
        );
        assert_ne!(rolled_out, state([("Available", "b"), ("Failure", "c")]));
    }
}
