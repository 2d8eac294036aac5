//! The objects that the scenario and the processes of one run have written.

use crate::{
    crash_points::{below, store_prefix},
    faults::resource_of,
    requests::path_of,
};
use http::StatusCode;
use luthier_apiserver::request::Info;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

const MAX_OBJECTS: usize = 10_000;
/// An operator may annotate or watch these, but deleting one takes away more than an owner.
const FOUNDATIONS: [&str; 3] = ["customresourcedefinitions", "namespaces", "nodes"];
/// The parts of an object whose entries an operator sets. The order in which those of a status
/// change depends on timing.
const SECTIONS: [&str; 4] = [
    "/data",
    "/metadata/annotations",
    "/metadata/labels",
    "/spec",
];

/// The address of one object.
#[derive(Clone, Debug)]
pub(super) struct Target(pub(super) Info);

/// A *phase* is the number of writes that the scenario has sent.
#[derive(Debug, Default)]
pub(super) struct Written {
    /// Objects by their [subject](Target::subject).
    pub(super) objects: BTreeMap<String, Object>,
    /// The resources that a process has listed or watched.
    pub(super) listed: BTreeSet<String>,
    pub(super) watched: BTreeSet<String>,
    /// The resources that are defined by a CustomResourceDefinition.
    pub(super) custom: BTreeSet<String>,
    /// The kind and name of each workload that a process stands for.
    pub(super) workloads: Vec<(String, String)>,
    /// The phase of the scenario's latest deletion.
    pub(super) last_deletion: Option<usize>,
}

#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) target: Target,
    /// Its state after the latest write of the scenario or of a process.
    pub(super) latest: Value,
    pub(super) created_at: Duration,
    /// The body with which the scenario first created it, or `None` if a process did.
    pub(super) manifest: Option<Value>,
    /// The response to that request, which has the API's defaults.
    pub(super) admitted: Option<Value>,
    pub(super) scenario_writes: Vec<ScenarioWrite>,
    /// The phase of the latest write of a process, and that of its deletion by one.
    pub(super) reconciled_in: Option<usize>,
    pub(super) removed_in: Option<usize>,
    /// The pointers of the entries that processes have changed since its creation, the latest last.
    pub(super) edited: Vec<String>,
    pub(super) is_read: bool,
    pub(super) has_had_finalizer: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ScenarioWrite {
    pub(super) phase: usize,
    pub(super) is_deletion: bool,
    pub(super) version: Option<u64>,
}

/// A write that the API has accepted.
pub(super) struct Accepted<'a> {
    pub(super) info: &'a Info,
    pub(super) status: StatusCode,
    pub(super) response: &'a Value,
    pub(super) phase: usize,
    pub(super) time: Duration,
}

impl Target {
    pub(super) fn of(request: &Info) -> Self {
        let mut info = request.clone();
        info.subresource.clear();
        Self(info)
    }

    pub(super) fn resource(&self) -> String {
        resource_of(&self.0)
    }

    /// Returns its name in a step, such as `sites.example.com default/shop`.
    pub(super) fn subject(&self) -> String {
        format!("{} {}", self.resource(), path_of(&self.0))
    }

    pub(super) fn url(&self) -> String {
        let info = &self.0;
        let root = match &*info.group {
            "" => format!("/api/{}", info.version),
            group => format!("/apis/{group}/{}", info.version),
        };
        match path_of(info).split_once('/') {
            Some((namespace, name)) => {
                format!("{root}/namespaces/{namespace}/{}/{name}", info.resource)
            }
            None => format!("{root}/{}/{}", info.resource, info.name),
        }
    }

    /// Returns the common part of the store's keys for its resource.
    pub(super) fn prefix(&self) -> String {
        store_prefix(&self.0.group, &self.0.resource)
    }

    pub(super) fn key(&self) -> String {
        self.prefix() + &path_of(&self.0)
    }
}

impl Written {
    pub(super) fn record_scenario(&mut self, write: &Accepted<'_>, manifest: &Value) {
        let is_deletion = write.info.verb.starts_with("delete");
        if is_deletion {
            self.last_deletion = Some(write.phase);
        }
        if let Some(object) = self.update(write, Some(manifest)) {
            object.scenario_writes.push(ScenarioWrite {
                phase: write.phase,
                is_deletion,
                version: version_of(write.response),
            });
        }
    }

    pub(super) fn record_process(&mut self, write: &Accepted<'_>) {
        let Some(object) = self.update(write, None) else {
            return;
        };
        if write.info.verb == "delete" {
            object.removed_in = Some(write.phase);
        } else {
            object.reconciled_in = Some(write.phase);
            object.removed_in = None;
        }
    }

    fn update(&mut self, write: &Accepted<'_>, manifest: Option<&Value>) -> Option<&mut Object> {
        let metadata = &write.response["metadata"];
        let mut target = Target::of(write.info);
        if target.0.name.is_empty() {
            target.0.name = metadata["name"].as_str()?.to_owned();
        }
        let subject = target.subject();

        let is_new = write.status == StatusCode::CREATED && write.info.subresource.is_empty();
        if is_new && self.objects.len() < MAX_OBJECTS {
            self.objects
                .entry(subject.clone())
                .or_insert_with(|| Object {
                    target,
                    latest: write.response.clone(),
                    created_at: write.time,
                    manifest: manifest.cloned(),
                    admitted: manifest.map(|_| write.response.clone()),
                    scenario_writes: vec![],
                    reconciled_in: None,
                    removed_in: None,
                    edited: vec![],
                    is_read: false,
                    has_had_finalizer: false,
                });
        }
        let object = self.objects.get_mut(&subject)?;
        // The response may also be a Status, a Scale or only the metadata.
        if object.latest["kind"] == write.response["kind"] {
            if manifest.is_none() {
                object.record_edits(write.response);
            }
            object.latest = write.response.clone();
        }
        object.has_had_finalizer |= items(&metadata["finalizers"]).next().is_some();
        Some(object)
    }

    /// Returns the objects that the scenario has created and a process reconciles.
    pub(super) fn owners(&self) -> Vec<&Object> {
        let referenced = self
            .of_processes()
            .flat_map(|child| owner_uids(&child.latest));
        let referenced: BTreeSet<_> = referenced.collect();
        let is_reconciled = |object: &Object| {
            object.reconciled_in.is_some()
                || referenced.contains(uid_of(&object.latest))
                || object.is_read && self.is_custom(object)
        };
        let created = self
            .objects
            .values()
            .filter(|object| object.has_fixed_manifest());
        created
            .filter(|object| self.can_own(object) && is_reconciled(object))
            .collect()
    }

    pub(super) fn of_processes(&self) -> impl Iterator<Item = &Object> {
        self.objects
            .values()
            .filter(|object| object.manifest.is_none())
    }

    pub(super) fn owner_of(&self, child: &Object) -> Option<&Object> {
        self.referenced_owner(child)
            .or_else(|| self.intended_owner(child))
    }

    /// Returns the owner to which `child` seems to lack a reference: it is named after an owner of
    /// other children, and the watch of its resource can serve no other purpose.
    fn intended_owner(&self, child: &Object) -> Option<&Object> {
        let resource = child.target.resource();
        let is_unowned = |object: &Object| {
            object.manifest.is_none() && owner_uids(&object.latest).next().is_none()
        };
        let mut alike = self
            .objects
            .values()
            .filter(|other| other.kind() == child.kind());
        if !self.watched.contains(&resource) || !alike.all(is_unowned) {
            return None;
        }
        let owners = self
            .of_processes()
            .filter_map(|other| self.referenced_owner(other));
        let near = owners.filter(|owner| owner.target.0.namespace == child.target.0.namespace);
        near.filter(|owner| child.name().contains(owner.name()))
            .max_by_key(|owner| owner.name().len())
    }

    fn referenced_owner(&self, child: &Object) -> Option<&Object> {
        let mut owners = owner_uids(&child.latest).filter_map(|uid| {
            self.objects
                .values()
                .find(|owner| uid_of(&owner.latest) == uid)
        });
        owners.find(|owner| self.can_own(owner))
    }

    pub(super) fn is_custom(&self, object: &Object) -> bool {
        self.custom.contains(&object.target.resource())
    }

    fn can_own(&self, object: &Object) -> bool {
        let is_followed = self.is_custom(object) || self.listed.contains(&object.target.resource());
        let mut workloads = self.workloads.iter();
        let is_operator =
            workloads.any(|(kind, name)| kind == object.kind() && *name == object.target.0.name);
        is_followed && !is_operator && !FOUNDATIONS.contains(&&*object.target.0.resource)
    }
}

impl Object {
    fn record_edits(&mut self, next: &Value) {
        for section in SECTIONS {
            let [old, new] =
                [&self.latest, next].map(|state| state.pointer(section).unwrap_or(&Value::Null));
            let entries = [old, new]
                .into_iter()
                .filter_map(Value::as_object)
                .flatten();
            let changed = entries.filter(|(key, _)| old[*key] != new[*key]);
            let changed = BTreeSet::from_iter(changed.map(|(key, _)| below(section, key)));
            self.edited.retain(|pointer| !changed.contains(pointer));
            self.edited.extend(changed);
        }
    }

    pub(super) fn kind(&self) -> &str {
        self.latest["kind"].as_str().unwrap_or_default()
    }

    pub(super) fn name(&self) -> &str {
        &self.target.0.name
    }

    /// Returns its name without the generated part.
    pub(super) fn fixed_name(&self) -> &str {
        self.latest["metadata"]["generateName"]
            .as_str()
            .unwrap_or(self.name())
    }

    /// Returns its subject, with `*` for the generated part of its name.
    pub(super) fn alias(&self) -> String {
        let mut target = self.target.clone();
        if let Some(prefix) = self.latest["metadata"]["generateName"].as_str() {
            target.0.name = format!("{prefix}*");
        }
        target.subject()
    }

    /// Returns whether the scenario has created it, under a name of its own choice.
    pub(super) fn has_fixed_manifest(&self) -> bool {
        let manifest = self.manifest.as_ref();
        manifest.is_some_and(|manifest| {
            manifest.is_object() && manifest["metadata"]["generateName"].is_null()
        })
    }

    /// Returns the phase in which the scenario deleted it for good.
    pub(super) fn deleted_in(&self) -> Option<usize> {
        let last = self.scenario_writes.last()?;
        last.is_deletion.then_some(last.phase)
    }
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn uid_of(object: &Value) -> &str {
    object["metadata"]["uid"].as_str().unwrap_or_default()
}

pub(super) fn version_of(object: &Value) -> Option<u64> {
    object["metadata"]["resourceVersion"].as_str()?.parse().ok()
}

pub(super) fn owner_uids(object: &Value) -> impl Iterator<Item = &str> {
    items(&object["metadata"]["ownerReferences"]).filter_map(|owner| owner["uid"].as_str())
}

pub(super) fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

/// Returns whether a Job or a Pod has run to its end. Its owner need not run it again.
pub(super) fn is_finished(object: &Value) -> bool {
    let status = &object["status"];
    match object["kind"].as_str() {
        Some("Pod") => status["phase"] == "Succeeded" || status["phase"] == "Failed",
        Some("Job") => {
            status["succeeded"].as_u64() > Some(0)
                || items(&status["conditions"]).any(|c| {
                    (c["type"] == "Complete" || c["type"] == "Failed") && c["status"] == "True"
                })
        }
        _ => false,
    }
}
