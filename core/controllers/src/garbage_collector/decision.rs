//! The decision about an object, given the state of its owners.
//!
//! Source: `attemptToDeleteItem` in `pkg/controller/garbagecollector/garbagecollector.go`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::PropagationPolicy;

/// The finalizer of an owner that waits until its dependents are deleted.
pub(super) const FOREGROUND: &str = "foregroundDeletion";
/// The finalizer of an owner whose dependents are to outlive it.
pub(super) const ORPHAN: &str = "orphan";

/// The state of an owner.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    Exists,
    /// The owner exists but is not cached yet.
    ExistsUncached,
    /// The owner is in foreground deletion and waits for its dependents.
    WaitingForDependents,
    Gone,
    /// The owner cannot be looked up: its kind is not served, or it is namespaced and the dependent
    /// is not.
    Unknown,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Decision {
    Keep,
    /// Keep the object with only these references.
    Retain(Vec<OwnerReference>),
    Delete(PropagationPolicy),
}

/// Returns whether an object is being deleted and waits for its dependents.
pub(super) fn is_deleting_dependents(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some() && has_finalizer(meta, FOREGROUND)
}

/// Returns whether an object is being deleted and its dependents are to be orphaned.
pub(super) fn is_orphaning(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some() && has_finalizer(meta, ORPHAN)
}

pub(super) fn has_finalizer(meta: &ObjectMeta, finalizer: &str) -> bool {
    meta.finalizers.iter().flatten().any(|f| f == finalizer)
}

/// Decides what to do with an object. `owners` is in the order of its owner references.
pub(super) fn decide(meta: &ObjectMeta, owners: &[Owner], has_dependents: bool) -> Decision {
    let exists = |owner: &Owner| matches!(owner, Owner::Exists | Owner::ExistsUncached);
    if owners.iter().all(exists) || owners.contains(&Owner::Unknown) {
        return Decision::Keep;
    }
    if owners.iter().any(exists) {
        let references = meta.owner_references.iter().flatten().zip(owners);
        let existing = references.filter(|(_, owner)| exists(owner));
        return Decision::Retain(existing.map(|(r, _)| r.clone()).collect());
    }
    Decision::Delete(
        if owners.contains(&Owner::WaitingForDependents) && has_dependents {
            PropagationPolicy::Foreground
        } else if has_finalizer(meta, ORPHAN) {
            PropagationPolicy::Orphan
        } else if has_finalizer(meta, FOREGROUND) {
            PropagationPolicy::Foreground
        } else {
            PropagationPolicy::Background
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_is_deleted_only_when_every_owner_is_gone_or_waits() {
        use Owner::{Exists, ExistsUncached, Gone, Unknown, WaitingForDependents};
        use PropagationPolicy::{Background, Foreground};
        let reference = |uid: &str| OwnerReference {
            uid: uid.into(),
            ..Default::default()
        };
        let meta = ObjectMeta {
            owner_references: Some(vec![reference("a"), reference("b")]),
            ..Default::default()
        };
        for (owners, has_dependents, decision) in [
            ([Exists, ExistsUncached], false, Decision::Keep),
            ([Unknown, Gone], false, Decision::Keep),
            (
                [Exists, Gone],
                false,
                Decision::Retain(vec![reference("a")]),
            ),
            (
                [WaitingForDependents, Exists],
                false,
                Decision::Retain(vec![reference("b")]),
            ),
            ([Gone, Gone], true, Decision::Delete(Background)),
            (
                [WaitingForDependents, Gone],
                true,
                Decision::Delete(Foreground),
            ),
            (
                [WaitingForDependents, Gone],
                false,
                Decision::Delete(Background),
            ),
        ] {
            assert_eq!(
                decide(&meta, &owners, has_dependents),
                decision,
                "{owners:?}"
            );
        }
        assert_eq!(decide(&ObjectMeta::default(), &[], false), Decision::Keep);
    }
}
