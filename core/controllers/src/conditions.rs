//! Status conditions: at most one of each type, with the time of its last transition.

use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::{DeploymentCondition, ReplicaSetCondition},
        batch::v1::JobCondition,
        core::v1::{NamespaceCondition, NodeCondition, ReplicationControllerCondition},
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use luthier_kube::VersionedField;

/// The fields that the condition types of all kinds share.
pub(crate) trait Condition {
    fn kind(&self) -> &str;
    fn status(&self) -> &str;
    fn reason(&self) -> &str;
    fn since(&self) -> Option<Timestamp>;
    fn set_since(&mut self, at: Option<Timestamp>);
}

macro_rules! conditions {
    ($($t:ty),*) => { $(
        impl Condition for $t {
            fn kind(&self) -> &str { self.type_.optional().map_or("", String::as_str) }
            fn status(&self) -> &str { self.status.optional().map_or("", String::as_str) }
            fn reason(&self) -> &str { self.reason.as_deref().unwrap_or("") }
            fn since(&self) -> Option<Timestamp> { self.last_transition_time.as_ref().map(|t| t.0) }
            fn set_since(&mut self, at: Option<Timestamp>) { self.last_transition_time = at.map(Time); }
        }
    )* };
}
conditions!(
    DeploymentCondition,
    ReplicaSetCondition,
    ReplicationControllerCondition,
    JobCondition,
    NamespaceCondition,
    NodeCondition
);

/// Returns the condition of this type.
pub(crate) fn find<'a, C: Condition>(all: &'a [C], kind: &str) -> Option<&'a C> {
    all.iter().find(|c| c.kind() == kind)
}

/// Returns whether the condition of this type exists and is `True`.
pub(crate) fn is_true<C: Condition>(all: &[C], kind: &str) -> bool {
    find(all, kind).is_some_and(|c| c.status() == "True")
}

/// Replaces the condition of the same type with `new`. Does nothing if status and reason are
/// unchanged, and keeps the last transition time if the status is unchanged.
pub(crate) fn set<C: Condition>(all: &mut Vec<C>, mut new: C) {
    if let Some(old) = find(all, new.kind()) {
        if old.status() == new.status() {
            if old.reason() == new.reason() {
                return;
            }
            new.set_since(old.since());
        }
        all.retain(|c| c.kind() != new.kind());
    }
    all.push(new);
}

/// Removes the condition of this type.
pub(crate) fn remove<C: Condition>(all: &mut Vec<C>, kind: &str) {
    all.retain(|c| c.kind() != kind);
}
