//! The objects of a cluster, without what may differ between two correct runs.

use super::masks::Masks;
use crate::{Result, TestCluster};
use k8s_openapi::ByteString;
use luthier_env::lock;
use luthier_macros::compiled_once;
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Resources that record the course of a run, not its result.
const HISTORY: [(&str, &str); 3] = [
    ("", "events"),
    ("events.k8s.io", "events"),
    ("coordination.k8s.io", "leases"),
];
/// The labels of the endpoints that the cluster derives from pods.
const DERIVED: [(&str, &str); 3] = [
    ("endpoints.kubernetes.io/managed-by", "endpoint-controller"),
    (SLICE_MANAGER, "endpointslice-controller.k8s.io"),
    (SLICE_MANAGER, "endpointslicemirroring-controller.k8s.io"),
];
const SLICE_MANAGER: &str = "endpointslice.kubernetes.io/managed-by";
/// The annotation of the Jobs that the cluster starts for a CronJob.
const SCHEDULED_AT: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// The annotation in which older programs elect their leader, on a ConfigMap or an Endpoints.
pub(crate) const LEADER_RECORD: &str =
    "/metadata/annotations/control-plane.alpha.kubernetes.io~1leader";
/// Fields that count writes, or that the cluster allocates, at any depth.
const VOLATILE: [&str; 5] = [
    "generation",
    "healthCheckNodePort",
    "managedFields",
    "nodePort",
    "resourceVersion",
];
/// Lists whose order has no meaning, at any depth.
const UNORDERED: [&str; 6] = [
    "addresses",
    "conditions",
    "endpoints",
    "finalizers",
    "notReadyAddresses",
    "ownerReferences",
];

/// Objects by kind and name. Those with generated names share a key.
pub(crate) type Objects = BTreeMap<String, Vec<Value>>;

#[derive(Debug)]
pub(super) struct EndState {
    pub(super) objects: Objects,
    pub(super) masks: Masks,
    /// The generation of each object, by its key in the store.
    pub(super) generations: BTreeMap<String, u64>,
}

impl EndState {
    /// Reads every object, and leaves out the `ignored` pairs of kind and JSON pointer.
    #[compiled_once(Self)]
    pub(super) async fn read(cluster: &TestCluster, ignored: &[(String, String)]) -> Result<Self> {
        let kinds = cluster.faults().kinds();
        for (name, pointer) in ignored {
            let call = format!("with_ignored_field({name:?}, {pointer:?})");
            if !kinds.iter().any(|kind| kind.kind == *name) {
                return Err(
                    format!("{call}: unknown kind; expected one such as \"Secret\"").into(),
                );
            }
            if !pointer.is_empty() && !pointer.starts_with('/') {
                return Err(format!("{call}: expected a pointer such as \"/data/key\"").into());
            }
        }
        let (mut all, mut listed) = (vec![], BTreeSet::from(HISTORY));
        let mut failures = BTreeMap::new();
        let mut generations = BTreeMap::new();
        // Kinds that cannot be watched are computed from the others.
        for kind in kinds.iter().filter(|kind| kind.verbs.contains("watch")) {
            let resource = (&*kind.group, &*kind.plural);
            if listed.contains(&resource) {
                continue;
            }
            let root = if kind.group.is_empty() { "api" } else { "apis" };
            let path = format!("/{root}/{}/{}", kind.api_version(), kind.plural);
            let request = http::Request::get(&path).body(vec![])?;
            let mut list: Value = match cluster.client().request(request).await {
                Ok(list) => list,
                // A master that was killed may remember a definition that is gone.
                Err(kube::Error::Api(status)) if status.code == 404 => continue,
                // Without its conversion webhook, a kind can still be read in its stored version.
                Err(error) => {
                    failures.insert(resource, format!("{path}: {error}"));
                    continue;
                }
            };
            listed.insert(resource);
            failures.remove(&resource);
            for mut object in list["items"]
                .as_array_mut()
                .map(std::mem::take)
                .unwrap_or_default()
            {
                object["kind"] = json!(kind.kind);
                object["apiVersion"] = json!(kind.api_version());
                let metadata = &object["metadata"];
                if let Some(generation) = metadata["generation"].as_u64() {
                    let path = ["namespace", "name"]
                        .into_iter()
                        .filter_map(|it| metadata[it].as_str());
                    let key =
                        store_prefix(&kind.group, &kind.plural) + &Vec::from_iter(path).join("/");
                    generations.insert(key, generation);
                }
                all.push(object);
            }
        }
        if let Some((_, failure)) = failures.pop_first() {
            return Err(format!("cannot read the end state: {failure}").into());
        }

        let ledgers = cluster.faults().traffic().lock().processes.clone();
        let generated = ledgers
            .values()
            .flat_map(|l| lock(l).generated_names.clone());
        Ok(Self {
            generations,
            ..Self::new(all, &Vec::from_iter(generated), ignored)
        })
    }

    fn new(all: Vec<Value>, generated: &[String], ignored: &[(String, String)]) -> Self {
        let (masks, mut objects) = (Masks::new(&all, generated), Objects::new());
        for mut object in without_scheduled_jobs(all) {
            let kind = object["kind"].as_str().unwrap_or_default().to_owned();
            let pointers = ignored.iter().filter(|(name, _)| *name == kind);
            let pointers: Vec<_> = pointers.map(|(_, pointer)| &**pointer).collect();
            let labels = &object["metadata"]["labels"];
            if pointers.contains(&"") || DERIVED.iter().any(|(key, value)| labels[key] == *value) {
                continue;
            }
            pointers
                .iter()
                .for_each(|pointer| remove(&mut object, pointer));
            let name = object["metadata"]["name"].as_str().unwrap_or_default();
            let is_core = object["apiVersion"] == "v1";
            let name = match &*kind {
                "Node" if is_core => name.to_owned(),
                _ => masks.apply(name),
            };
            let key = match object["metadata"]["namespace"].as_str() {
                Some(namespace) => format!("{kind} {}/{name}", masks.apply(namespace)),
                None => format!("{kind} {name}"),
            };
            remove(&mut object, LEADER_RECORD);
            if is_core {
                simplify(&kind, &mut object);
            } else if object["apiVersion"] == "batch/v1" && kind == "CronJob" {
                remove(&mut object, "/status");
            }
            let generation = object["metadata"]["generation"].clone();
            objects
                .entry(key)
                .or_default()
                .push(normalize(object, &generation, &masks));
        }
        Self {
            objects,
            masks,
            generations: BTreeMap::new(),
        }
    }
}

/// Returns the common part of the store's keys for a resource.
pub(crate) fn store_prefix(group: &str, plural: &str) -> String {
    let group = if group.is_empty() { "core" } else { group };
    format!("/registry/{group}/{plural}/")
}

/// Leaves out the Jobs that CronJobs have started, with their dependents and the volumes of those.
/// Which of them exist depends on the time at which a run ends.
fn without_scheduled_jobs(mut all: Vec<Value>) -> Vec<Value> {
    let mut left_out: Vec<Value> = vec![];
    loop {
        let is_scheduled = |object: &mut Value| {
            let metadata = &object["metadata"];
            let owners = metadata["ownerReferences"].as_array().into_iter().flatten();
            let claim = (object["kind"] == "PersistentVolume").then(|| &object["spec"]["claimRef"]);
            let is_job = object["apiVersion"] == "batch/v1" && object["kind"] == "Job";
            is_job && metadata["annotations"][SCHEDULED_AT].is_string()
                || owners.chain(claim).any(|it| left_out.contains(&it["uid"]))
        };
        let found = Vec::from_iter(all.extract_if(.., is_scheduled));
        if found.is_empty() {
            return all;
        }
        let uids = found.iter().filter_map(|it| it["metadata"].get("uid"));
        left_out.extend(uids.cloned());
    }
}

/// Reduces an object of the core group to the parts that do not depend on timing.
fn simplify(kind: &str, object: &mut Value) {
    match kind {
        "Node" => remove(object, "/status"),
        "Pod" => {
            let conditions = object["status"]["conditions"].as_array();
            let ready = conditions
                .into_iter()
                .flatten()
                .find(|c| c["type"] == "Ready");
            let ready = ready.map(|condition| &condition["status"]);
            object["status"] = json!({ "phase": object["status"]["phase"], "ready": ready });
        }
        "Secret" => {
            if object["type"] == "kubernetes.io/service-account-token" {
                remove(object, "/data/token");
            }
            // Decoded, so that the masks apply.
            let data = object.get_mut("data").and_then(Value::as_object_mut);
            for value in data.into_iter().flat_map(Map::values_mut) {
                let bytes = serde_json::from_value::<ByteString>(value.clone()).ok();
                if let Some(text) = bytes.and_then(|bytes| String::from_utf8(bytes.0).ok()) {
                    *value = text.into();
                }
            }
        }
        _ => {}
    }
}

fn normalize(value: Value, generation: &Value, masks: &Masks) -> Value {
    match value {
        Value::String(text) => masks.apply(&with_sorted_keys(text)).into(),
        Value::Array(items) => {
            let items = items.into_iter();
            items
                .map(|item| normalize(item, generation, masks))
                .collect()
        }
        Value::Object(fields) => {
            let mut kept = Map::new();
            for (key, value) in fields {
                let mut value = match &*key {
                    key if VOLATILE.contains(&key) => continue,
                    "observedGeneration" if value == *generation => "<current>".into(),
                    "observedGeneration" => "<outdated>".into(),
                    _ => normalize(value, generation, masks),
                };
                if let Some(items) = value.as_array_mut().filter(|_| UNORDERED.contains(&&*key)) {
                    // A condition keeps its place if its message varies.
                    items.sort_by_cached_key(|item| (item["type"].to_string(), item.to_string()));
                }
                // Two keys may have the same mask.
                let mut key = masks.apply(&key);
                while kept.contains_key(&key) {
                    key.push('\'');
                }
                kept.insert(key, value);
            }
            kept.into()
        }
        other => other,
    }
}

/// Sorts a line of JSON, such as the copy of a ConfigMap in an annotation. The API keeps the keys of
/// built-in objects in the order in which they were written, where that of Kubernetes sorts them.
fn with_sorted_keys(text: String) -> String {
    let is_line = text.starts_with('{') && text.lines().count() == 1;
    match is_line.then(|| serde_json::from_str::<Value>(&text)) {
        Some(Ok(mut value)) => {
            value.sort_all_objects();
            value.to_string()
        }
        _ => text,
    }
}

pub(crate) fn remove(object: &mut Value, pointer: &str) {
    let Some((parent, key)) = pointer.rsplit_once('/') else {
        return;
    };
    if let Some(Value::Object(fields)) = object.pointer_mut(parent) {
        fields.remove(&key.replace("~1", "/").replace("~0", "~"));
    } else if let Some(item) = object.pointer_mut(pointer) {
        *item = Value::Null;
    }
}

#[cfg(test)]
mod tests {
    use super::{super::diff, *};

    /// Returns a node, a pod on it, and a custom object that refers to the pod.
    fn cluster(n: u8, suffix: &str, observed: u8) -> Vec<Value> {
        let uid = format!("0000000{n}-0000-4000-8000-00000000000a");
        let (name, ip) = (format!("web-{suffix}"), format!("10.42.{n}.2"));
        let mut conditions = vec![json!({ "type": "A" }), json!({ "type": "B" })];
        conditions.rotate_left(usize::from(n % 2));
        let node =
            |name| json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": name } });
        vec![
            node("node-1"),
            node("node-2"),
            json!({
                "apiVersion": "v1", "kind": "Pod",
                "metadata": { "name": name, "generateName": "web-", "uid": uid, "resourceVersion": n },
                "spec": { "nodeName": format!("node-{n}") },
                "status": { "phase": "Running", "podIP": ip },
            }),
            json!({
                "apiVersion": "example.com/v1", "kind": "Site",
                "metadata": { "name": "shop", "generation": n },
                "status": {
                    "observedGeneration": observed,
                    "message": format!("{name} ({uid}) at {ip}:80 since 2026-01-01T00:00:0{n}.5Z"),
                    "conditions": conditions,
                },
            }),
        ]
    }

    fn differences(
        left: Vec<Value>,
        right: Vec<Value>,
        ignored: &[(String, String)],
    ) -> Vec<String> {
        let [left, right] = [left, right].map(|all| EndState::new(all, &[], ignored).objects);
        diff::objects(&left, &right)
            .into_iter()
            .map(|found| found.text)
            .collect()
    }

    #[test]
    fn uids_names_addresses_times_and_placement_make_no_difference() {
        let found = differences(cluster(1, "bcdfg", 1), cluster(2, "x2z4q", 2), &[]);
        assert_eq!(found, [""; 0]);
    }

    #[test]
    fn outdated_status_is_a_difference_unless_ignored() {
        let pair = || (cluster(1, "bcdfg", 1), cluster(2, "bcdfg", 1));
        assert_eq!(
            differences(pair().0, pair().1, &[]),
            [r#"Site shop: /status/observedGeneration: "<current>" -> "<outdated>""#]
        );
        for pointer in ["/status/observedGeneration", ""] {
            let ignored = [("Site".to_owned(), pointer.to_owned())];
            assert_eq!(differences(pair().0, pair().1, &ignored), [""; 0]);
        }
    }

    #[test]
    fn cron_job_is_compared_without_its_status_and_its_scheduled_jobs() {
        let state = |schedule: &str, job: &str, annotation: &str| {
            vec![
                json!({
                    "apiVersion": "batch/v1", "kind": "CronJob", "metadata": { "name": "backup" },
                    "spec": { "schedule": schedule }, "status": { "active": [{ "name": job }] },
                }),
                json!({
                    "apiVersion": "v1", "kind": "Pod",
                    "metadata": { "name": job, "ownerReferences": [{ "uid": job }] },
                }),
                json!({
                    "apiVersion": "batch/v1", "kind": "Job",
                    "metadata": { "name": job, "uid": job, "annotations": { annotation: "noon" } },
                }),
            ]
        };
        let compared_with = |other| differences(state("@daily", "a", SCHEDULED_AT), other, &[]);

        assert_eq!(compared_with(state("@daily", "b", SCHEDULED_AT)), [""; 0]);
        assert_eq!(
            compared_with(state("@hourly", "b", SCHEDULED_AT)),
            [r#"CronJob backup: /spec/schedule: "@daily" -> "@hourly""#]
        );
        assert_eq!(
            compared_with(state("@daily", "b", "by-hand")),
            ["Job b: absent -> exists", "Pod b: absent -> exists"]
        );
    }

    #[test]
    fn order_of_keys_in_a_line_of_json_and_the_record_of_an_election_make_no_difference() {
        let state = |handled: &str, transitions: u8| {
            let annotations = json!({
                "handled": handled,
                "control-plane.alpha.kubernetes.io/leader": format!("{transitions}"),
            });
            let metadata = json!({ "name": "a", "annotations": annotations });
            vec![json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata })]
        };
        let compared_with = |other| differences(state("{\"a\":1,\"b\":2}\n", 0), other, &[]);

        assert_eq!(compared_with(state("{\"b\":2,\"a\":1}\n", 1)), [""; 0]);
        assert_eq!(compared_with(state("{\"b\":1,\"a\":2}\n", 0)).len(), 1);
    }

    #[test]
    fn second_object_with_a_generated_name_is_a_difference() {
        let mut twice = cluster(1, "bcdfg", 1);
        twice.push(cluster(2, "x2z4q", 2).swap_remove(2));
        let found = differences(cluster(1, "bcdfg", 1), twice, &[]);
        assert_eq!(found, ["Pod web-*****: 1 -> 2 objects"]);
    }
}
