//! The objects that the user creates, and the patches that change them.

use crate::{objects::Object, random::pick};
use luthier::env::Rng;
use serde_json::{Value, json};
use std::path::Path;

/// The kinds that the user creates, repeated by weight, with the prefix and number of their names.
pub(crate) const CREATED: [(&str, &str, u64); 10] = [
    ("ConfigMap", "map", 6),
    ("ConfigMap", "map", 6),
    ("ConfigMap", "map", 6),
    ("DaemonSet", "agent", 1),
    ("Deployment", "web", 2),
    ("Deployment", "web", 2),
    ("Job", "batch", 2),
    ("Service", "web", 1),
    ("StatefulSet", "db", 1),
    ("StatefulSet", "db", 2),
];

/// Returns the path of a kind's collection.
pub(crate) fn collection(kind: &str, namespace: &str) -> String {
    let prefix = format!("/{}", api_version(kind));
    let root = if prefix == "/v1" { "/api" } else { "/apis" };
    let resource = format!("{}s", kind.to_lowercase());
    match namespace {
        "" => format!("{root}{prefix}/{resource}"),
        _ => format!("{root}{prefix}/namespaces/{namespace}/{resource}"),
    }
}

fn api_version(kind: &str) -> &'static str {
    match kind {
        "DaemonSet" | "Deployment" | "ReplicaSet" | "StatefulSet" => "apps/v1",
        "Job" => "batch/v1",
        _ => "v1",
    }
}

pub(crate) fn new_object(rng: &mut Rng, kind: &str, name: &str) -> Value {
    let labels = json!({ "app": name });
    let selector = json!({ "matchLabels": labels });
    let mut template = json!({ "metadata": { "labels": labels }, "spec": pod_spec(rng, name) });
    template["spec"]["automountServiceAccountToken"] = json!(false);
    let spec = match kind {
        "DaemonSet" => json!({ "selector": selector, "template": template }),
        "Deployment" => json!({
            "replicas": 1 + rng.below(3),
            "strategy": { "type": pick(rng, &["RollingUpdate", "RollingUpdate", "Recreate"]) },
            "selector": selector,
            "template": template,
        }),
        "Job" => {
            template["spec"]["restartPolicy"] = json!("Never");
            json!({
                "parallelism": 1 + rng.below(2),
                "completions": 1 + rng.below(4),
                "completionMode": pick(rng, &["Indexed", "NonIndexed"]),
                "backoffLimit": 2,
                "template": template,
            })
        }
        "Service" => json!({ "selector": labels, "ports": [{ "port": 80 }] }),
        "StatefulSet" => json!({
            "replicas": 1 + rng.below(3),
            "podManagementPolicy": pick(rng, &["OrderedReady", "Parallel"]),
            "persistentVolumeClaimRetentionPolicy": retention_policy(rng),
            "selector": selector,
            "template": template,
            "volumeClaimTemplates": [{
                "metadata": { "name": "data" },
                "spec": {
                    "accessModes": ["ReadWriteOnce"],
                    "storageClassName": pick(rng, &["local-path", "local-path", "local-path", ""]),
                    "resources": { "requests": { "storage": "1Gi" } },
                },
            }],
        }),
        _ => return json!({ "metadata": { "name": name } }),
    };
    json!({ "metadata": { "name": name }, "spec": spec })
}

/// Returns a merge patch that scales or updates a workload.
pub(crate) fn update(rng: &mut Rng, object: &Object) -> Value {
    let template = json!({ "spec": pod_spec(rng, &object.metadata.name) });
    let spec = match (&*object.kind, rng.below(4)) {
        ("Job", 0..=1) => json!({ "suspend": object.spec["suspend"] != true }),
        ("Job", _) => json!({ "parallelism": 1 + rng.below(3) }),
        ("StatefulSet", 0..=1) => {
            json!({ "persistentVolumeClaimRetentionPolicy": retention_policy(rng) })
        }
        ("DaemonSet", _) | ("StatefulSet", 2) | (_, 0..=1) => json!({ "template": template }),
        _ => json!({ "replicas": rng.below(4) }),
    };
    json!({ "spec": spec })
}

pub(crate) fn owner_reference(rng: &mut Rng, owner: &Object) -> Value {
    json!({
        "apiVersion": owner.api_version,
        "kind": owner.kind,
        "name": owner.metadata.name,
        "uid": owner.metadata.uid,
        "blockOwnerDeletion": rng.below(2) == 0,
    })
}

/// Returns a volume that is reserved for `claim`, as a provisioner would create it.
pub(crate) fn volume_for(claim: &Object) -> Value {
    let (namespace, name) = (&claim.metadata.namespace, &claim.metadata.name);
    json!({
        "metadata": { "name": claim.metadata.uid },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "capacity": { "storage": "1Gi" },
            "claimRef": { "namespace": namespace, "name": name, "uid": claim.metadata.uid },
            "hostPath": { "path": "/data" },
        },
    })
}

/// Returns a merge patch that gives a Node a task for the local volume at `path`.
pub(crate) fn forged_task(rng: &mut Rng, volume: &str, path: &Path) -> Value {
    let work = *pick(rng, &["create", "discard", "delete", "delete", "delete"]);
    let mut task = json!({ "work": { work: path } });
    // A forged end of a removal would only leave the directory behind.
    if work != "delete" && rng.below(2) == 0 {
        task["outcome"] = json!({ "done": path });
    }
    let key = format!("local-path.luthier.dev/{volume}");
    json!({ "metadata": { "annotations": { key: task.to_string() } } })
}

fn pod_spec(rng: &mut Rng, name: &str) -> Value {
    let image = format!("{name}:{}", rng.below(3));
    json!({ "containers": [{ "name": "main", "image": image }] })
}

fn retention_policy(rng: &mut Rng) -> Value {
    let policies = ["Retain", "Delete"];
    json!({ "whenDeleted": pick(rng, &policies), "whenScaled": pick(rng, &policies) })
}
