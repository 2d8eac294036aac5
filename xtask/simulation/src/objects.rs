//! The model's copy of the stored objects.

use serde::Deserialize;
use serde_json::Value;
use std::{collections::BTreeMap, fmt};

/// The parts of an object that the invariants read.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Object {
    pub(crate) api_version: String,
    pub(crate) kind: String,
    pub(crate) metadata: Metadata,
    #[serde(default)]
    pub(crate) spec: Value,
    #[serde(default)]
    pub(crate) status: Value,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub(crate) name: String,
    pub(crate) namespace: String,
    pub(crate) uid: String,
    pub(crate) generation: i64,
    pub(crate) deletion_timestamp: Option<String>,
    pub(crate) finalizers: Vec<String>,
    pub(crate) owner_references: Vec<OwnerReference>,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct OwnerReference {
    pub(crate) kind: String,
    pub(crate) name: String,
    pub(crate) uid: String,
}

impl Object {
    pub(crate) fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    pub(crate) fn has_finalizer(&self, name: &str) -> bool {
        self.metadata.finalizers.iter().any(|f| f == name)
    }

    pub(crate) fn has_condition(&self, name: &str) -> bool {
        let mut conditions = self.status["conditions"].as_array().into_iter().flatten();
        conditions.any(|c| c["type"] == name && c["status"] == "True")
    }

    /// Returns whether this is a pod that has not ended and is not being deleted.
    pub(crate) fn is_active_pod(&self) -> bool {
        let ended = matches!(self.status["phase"].as_str(), Some("Succeeded" | "Failed"));
        self.kind == "Pod" && !ended && !self.is_terminating()
    }

    /// Returns whether `reference`, found in `dependent`, names this object in every coordinate.
    pub(crate) fn is_named_by(&self, reference: &OwnerReference, dependent: &Object) -> bool {
        let Metadata {
            name,
            namespace,
            uid,
            ..
        } = &self.metadata;
        (&self.kind, name, uid) == (&reference.kind, &reference.name, &reference.uid)
            && (namespace.is_empty() || *namespace == dependent.metadata.namespace)
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Metadata {
            name,
            namespace,
            uid,
            ..
        } = &self.metadata;
        write!(f, "{} {namespace}/{name} ({uid:.6})", self.kind)
    }
}

/// All objects but Leases and Events, by uid.
#[derive(Clone, Debug, Default)]
pub(crate) struct Objects(pub(crate) BTreeMap<String, Object>);

impl Objects {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Object> {
        self.0.values()
    }

    pub(crate) fn of_kind<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Object> {
        self.iter().filter(move |object| object.kind == kind)
    }

    pub(crate) fn owner(&self, reference: &OwnerReference, dependent: &Object) -> Option<&Object> {
        let owner = self.0.get(&reference.uid);
        owner.filter(|owner| owner.is_named_by(reference, dependent))
    }

    pub(crate) fn dependents<'a>(&'a self, owner: &'a Object) -> impl Iterator<Item = &'a Object> {
        self.iter().filter(|object| {
            let mut references = object.metadata.owner_references.iter();
            references.any(|reference| owner.is_named_by(reference, object))
        })
    }
}
