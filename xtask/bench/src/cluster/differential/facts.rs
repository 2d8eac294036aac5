//! Reduces the objects of each namespace to facts that do not depend on names that are generated,
//! on addresses or on the choice of a node.

use super::history::Facts;
use crate::cluster::{object::Object, observed::Change, plan::Kind};
use luthier::env::MonotonicTime;
use serde::Deserialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The watched resources, each with the path of its group and version.
pub(super) const RESOURCES: [(&str, &str); 13] = [
    ("/api/v1", "endpoints"),
    ("/api/v1", "namespaces"),
    ("/api/v1", "pods"),
    ("/api/v1", "resourcequotas"),
    ("/api/v1", "serviceaccounts"),
    ("/api/v1", "services"),
    ("/apis/apps/v1", "daemonsets"),
    ("/apis/apps/v1", "deployments"),
    ("/apis/apps/v1", "replicasets"),
    ("/apis/apps/v1", "statefulsets"),
    ("/apis/batch/v1", "jobs"),
    ("/apis/discovery.k8s.io/v1", "endpointslices"),
    ("/apis/policy/v1", "poddisruptionbudgets"),
];
/// The last word of the fact that counts the objects on which a controller has yet to act.
const UNFINISHED: &str = "unfinished";

/// The cluster as the watches have shown it.
#[derive(Default)]
pub(super) struct View {
    /// The objects, by UID.
    objects: BTreeMap<String, Entry>,
    namespaces: BTreeMap<String, Namespace>,
}

struct Entry {
    resource: &'static str,
    namespace: String,
    name: String,
    facts: Facts,
}

#[derive(Default)]
pub(super) struct Namespace {
    /// The sums of its objects' facts.
    pub(super) facts: Facts,
    pub(super) changed_at: BTreeMap<String, MonotonicTime>,
}

impl View {
    pub(super) fn namespace(&mut self, name: &str) -> &mut Namespace {
        self.namespaces.entry(name.to_owned()).or_default()
    }

    /// Returns the first name of a pod that starts with `prefix`.
    pub(super) fn first_pod(&self, namespace: &str, prefix: &str) -> Option<String> {
        self.objects
            .values()
            .filter(|entry| entry.resource == "pods" && entry.namespace == namespace)
            .map(|entry| &entry.name)
            .filter(|name| name.starts_with(prefix))
            .min()
            .cloned()
    }

    pub(super) fn apply(
        &mut self,
        resource: &'static str,
        change: Change<Value>,
        now: MonotonicTime,
    ) {
        let object = match change {
            Change::Applied(object) => *object,
            Change::Deleted { uid } => {
                if let Some(entry) = self.objects.remove(&uid) {
                    self.namespace(&entry.namespace)
                        .replace(&entry.facts, &Facts::new(), now);
                }
                return;
            }
        };

        let metadata = &object["metadata"];
        let uid = text(&metadata["uid"]);
        let name = text(&metadata["name"]);
        let entry = Entry {
            resource,
            namespace: metadata["namespace"].as_str().unwrap_or(name).to_owned(),
            name: name.to_owned(),
            facts: facts_of(resource, &object),
        };
        let former = self
            .objects
            .remove(uid)
            .map(|former| former.facts)
            .unwrap_or_default();
        self.namespace(&entry.namespace)
            .replace(&former, &entry.facts, now);
        self.objects.insert(uid.to_owned(), entry);
    }
}

impl Namespace {
    /// Returns a fact that shows work that is still to be done.
    pub(super) fn unfinished(&self) -> Option<&String> {
        self.facts.keys().find(|fact| fact.ends_with(UNFINISHED))
    }

    /// Replaces one object's share of the facts.
    fn replace(&mut self, old: &Facts, new: &Facts, now: MonotonicTime) {
        for fact in BTreeSet::from_iter(old.keys().chain(new.keys())) {
            let increase = new.get(fact).unwrap_or(&0) - old.get(fact).unwrap_or(&0);
            if increase == 0 {
                continue;
            }

            self.changed_at.insert(fact.clone(), now);
            let sum = self.facts.remove(fact).unwrap_or(0) + increase;
            if sum != 0 {
                self.facts.insert(fact.clone(), sum);
            }
        }
    }
}

/// Returns an object's facts, under its name without any generated suffix.
fn facts_of(resource: &str, object: &Value) -> Facts {
    let name = text(&object["metadata"]["name"]);
    let stem = name.split_once('-').map_or(name, |(stem, _)| stem);
    let mut facts = Facts::new();
    let mut add = |property: &str, amount: i64| {
        *facts
            .entry(format!("{resource}/{stem} {property}"))
            .or_default() += amount;
    };

    add(UNFINISHED, is_unfinished(resource, object).into());
    // The division of endpoints among slices is not specified.
    if resource != "endpointslices" {
        add("count", 1);
        add(
            "owners",
            items(&object["metadata"]["ownerReferences"]).len() as i64,
        );
    }

    let status = &object["status"];
    match resource {
        "endpoints" => {
            for subset in items(&object["subsets"]) {
                add("ready", items(&subset["addresses"]).len() as i64);
                add(
                    "not ready",
                    items(&subset["notReadyAddresses"]).len() as i64,
                );
            }
        }
        "endpointslices" => {
            for endpoint in items(&object["endpoints"]) {
                let is_ready = endpoint["conditions"]["ready"].as_bool().unwrap_or(true);
                add(if is_ready { "ready" } else { "not ready" }, 1);
            }
        }
        "pods" => {
            add(text(&status["phase"]), 1);
            if let Some(version) = object["metadata"]["labels"]["version"].as_str() {
                add(version, 1);
            }
        }
        // Its generation depends on the path that a rollout took.
        "replicasets" => add("ready", status["readyReplicas"].as_i64().unwrap_or(0)),
        "resourcequotas" => {
            for part in ["hard", "used"] {
                // The steady traffic creates ConfigMaps, so their number never comes to rest.
                for (name, amount) in
                    fields(&status[part]).filter(|(name, _)| *name != "configmaps")
                {
                    match text(amount).parse::<i64>() {
                        Ok(number) => add(&format!("{part} {name}"), number),
                        Err(_) => add(&format!("{part} {name}={}", text(amount)), 1),
                    }
                }
            }
        }
        _ => {
            for (field, value) in fields(status) {
                add(field, value.as_i64().unwrap_or(0));
            }
        }
    }

    for condition in items(&status["conditions"]) {
        let [kind, state, reason] = ["type", "status", "reason"].map(|key| text(&condition[key]));
        add(&format!("{kind}={state}({reason})"), 1);
    }
    facts
}

fn is_unfinished(resource: &str, object: &Value) -> bool {
    let status = &object["status"];
    if !object["metadata"]["deletionTimestamp"].is_null() {
        return true;
    }
    if resource == "resourcequotas" {
        return status["hard"] != object["spec"]["hard"];
    }
    let Some(kind) = Kind::ALL
        .into_iter()
        .find(|kind| kind.resource() == resource)
    else {
        return false;
    };

    let mut conditions = items(&status["conditions"]).iter();
    let has_timed_out = conditions.any(|c| c["reason"] == "ProgressDeadlineExceeded");
    let is_settled = Object::deserialize(object).is_ok_and(|workload| workload.is_settled(kind));
    !is_settled && !has_timed_out
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn fields(value: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let entries = value.as_object().into_iter().flatten();
    entries.map(|(name, value)| (name.as_str(), value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::time::Duration;

    #[test]
    fn slices_of_a_service_are_summed_and_an_equal_version_is_no_change() {
        let at = |seconds| MonotonicTime(Duration::from_secs(seconds));
        let fact = "endpointslices/web ready";
        let mut view = View::default();
        for (seconds, name) in [(1, "web-a"), (2, "web-b"), (3, "web-b")] {
            let slice = json!({
                "metadata": { "namespace": "shop", "name": name, "uid": name },
                "endpoints": [{ "conditions": { "ready": true } }],
            });
            view.apply(
                "endpointslices",
                Change::Applied(Box::new(slice)),
                at(seconds),
            );
        }
        assert_eq!(view.namespace("shop").facts[fact], 2);
        assert_eq!(view.namespace("shop").changed_at[fact], at(2));

        for uid in ["web-a", "web-b"].map(str::to_owned) {
            view.apply("endpointslices", Change::Deleted { uid }, at(4));
        }
        assert!(view.namespace("shop").facts.is_empty());
    }
}
