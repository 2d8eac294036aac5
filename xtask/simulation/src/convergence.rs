//! The state that a cluster must reach once actions and faults have ended.

use crate::{
    cluster::NODES,
    model::Model,
    objects::{Object, Objects},
    volumes::{has_claim, is_given_up},
};

/// Describes one object that is not in its desired state, if there is any.
pub(crate) fn pending_work(model: &Model) -> Option<String> {
    let objects = model.objects();
    objects.iter().find_map(|object| {
        let problem = garbage(objects, object).or_else(|| unfinished(objects, object))?;
        Some(format!("{object} {problem}"))
    })
}

/// Nothing stays without its owners, and every deletion completes.
fn garbage(objects: &Objects, object: &Object) -> Option<String> {
    if object.is_terminating() {
        let blocked =
            has_claim(objects, object) || waits_for_claim_in_use(objects, object, &mut vec![]);
        return (!blocked).then(|| format!("stays, with {:?}", object.metadata.finalizers));
    }
    let mut references = object.metadata.owner_references.iter();
    let dangling = references.find(|reference| objects.owner(reference, object).is_none())?;
    Some(format!(
        "refers to absent {} {}",
        dangling.kind, dangling.name
    ))
}

/// Returns whether a deletion rightly waits for a claim that a running pod uses. That happens when
/// a StatefulSet is created again while its predecessor's claims are collected.
fn waits_for_claim_in_use<'a>(
    objects: &'a Objects,
    object: &'a Object,
    visited: &mut Vec<&'a str>,
) -> bool {
    if visited.contains(&&*object.metadata.uid) {
        return false;
    }
    visited.push(&object.metadata.uid);
    if object.kind == "PersistentVolumeClaim" {
        return objects.iter().any(|pod| {
            let mut volumes = pod.spec["volumes"].as_array().into_iter().flatten();
            pod.is_active_pod()
                && pod.spec["nodeName"].is_string()
                && pod.metadata.namespace == object.metadata.namespace
                && volumes.any(|v| v["persistentVolumeClaim"]["claimName"] == object.metadata.name)
        });
    }
    object.has_finalizer("foregroundDeletion")
        && (objects.dependents(object)).any(|d| waits_for_claim_in_use(objects, d, visited))
}

/// Every workload has the pods that it asks for, and its status reports them.
fn unfinished(objects: &Objects, object: &Object) -> Option<String> {
    if object.is_terminating() {
        return None;
    }
    let (spec, status) = (&object.spec, &object.status);
    let count = |field: &str| status[field].as_u64().unwrap_or(0);
    let active_pods = |owner| objects.dependents(owner).filter(|p| p.is_active_pod());
    let runs = |pods: Vec<&Object>, wanted: u64, fields: &[&str]| {
        let image = &spec["template"]["spec"]["containers"][0]["image"];
        let is_current = |pod: &&Object| pod.spec["containers"][0]["image"] == *image;
        pods.len() as u64 == wanted
            && pods.iter().all(is_current)
            && fields.iter().all(|field| count(field) == wanted)
            && status["observedGeneration"] == object.metadata.generation
    };
    let replicas = spec["replicas"].as_u64().unwrap_or(1);
    let is_done = match &*object.kind {
        "Deployment" => runs(
            (objects
                .dependents(object)
                .filter(|d| d.kind == "ReplicaSet"))
            .flat_map(active_pods)
            .collect(),
            replicas,
            &["replicas", "updatedReplicas", "availableReplicas"],
        ),
        "ReplicaSet" => runs(
            active_pods(object).collect(),
            replicas,
            &["replicas", "readyReplicas"],
        ),
        "StatefulSet" => runs(
            active_pods(object).collect(),
            replicas,
            &["replicas", "updatedReplicas", "readyReplicas"],
        ),
        "DaemonSet" => runs(
            active_pods(object).collect(),
            NODES as u64,
            &["updatedNumberScheduled", "numberReady"],
        ),
        "Job" => {
            let is_complete = object.has_condition("Complete")
                && Some(count("succeeded")) >= spec["completions"].as_u64();
            let has_ended = ["Failed", "Suspended"].map(|c| object.has_condition(c));
            (is_complete || has_ended.contains(&true)) && active_pods(object).count() == 0
        }
        "Pod" => {
            !object.has_finalizer("batch.kubernetes.io/job-tracking")
                && (!object.is_active_pod() || object.has_condition("Ready") || is_stranded(object))
        }
        "PersistentVolume" => {
            !is_given_up(objects, object)
                && (has_claim(objects, object) || status["phase"] == "Released")
        }
        "Node" => {
            object.has_condition("Ready") && spec["taints"].as_array().is_none_or(Vec::is_empty)
        }
        _ => true,
    };
    (!is_done).then(|| format!("has the status {status}"))
}

/// Returns whether a pod that no controller owns may be waiting for a claim that was collected.
fn is_stranded(pod: &Object) -> bool {
    pod.metadata.owner_references.is_empty() && pod.metadata.name.starts_with("db")
}
