//! The decision about an object, given the state of its owners.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::PropagationPolicy;

/// The finalizer of an owner that waits until its dependents are deleted.
pub(super) const FOREGROUND: &str = "foregroundDeletion";
/// The finalizer of an owner whose dependents are to outlive it.
pub(super) const ORPHAN: &str = "orphan";

/// The state of an owner.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    Lives,
    /// It exists, and its cache lags behind its creation.
    LivesUncached,
    /// It is being deleted and waits for its dependents.
    Waits,
    Gone,
    /// It cannot be looked up: its kind is not served, or it is namespaced and the dependent is not.
    Unknown,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Verdict {
    Keep,
    /// Keep the object with only these references.
    Retain(Vec<OwnerReference>),
    Delete(PropagationPolicy),
}

/// Returns whether an object is being deleted and waits for its dependents.
pub(super) fn waits(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some() && has_finalizer(meta, FOREGROUND)
}

/// Returns whether an object is being deleted and its dependents are to be orphaned.
pub(super) fn orphans(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some() && has_finalizer(meta, ORPHAN)
}

pub(super) fn has_finalizer(meta: &ObjectMeta, finalizer: &str) -> bool {
    meta.finalizers.iter().flatten().any(|f| f == finalizer)
}

/// Decides for an object whose `owners` are given in the order of its references.
pub(super) fn judge(meta: &ObjectMeta, owners: &[Owner], has_dependents: bool) -> Verdict {
    let lives = |owner: &Owner| matches!(owner, Owner::Lives | Owner::LivesUncached);
    if owners.iter().all(lives) || owners.contains(&Owner::Unknown) {
        return Verdict::Keep;
    }
    if owners.iter().any(lives) {
        let references = meta.owner_references.iter().flatten().zip(owners);
        let living = references.filter(|(_, owner)| lives(owner));
        return Verdict::Retain(living.map(|(r, _)| r.clone()).collect());
    }
    Verdict::Delete(if owners.contains(&Owner::Waits) && has_dependents {
        PropagationPolicy::Foreground
    } else if has_finalizer(meta, ORPHAN) {
        PropagationPolicy::Orphan
    } else if has_finalizer(meta, FOREGROUND) {
        PropagationPolicy::Foreground
    } else {
        PropagationPolicy::Background
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_is_deleted_only_when_every_owner_is_gone_or_waits() {
        use Owner::{Gone, Lives, LivesUncached, Unknown, Waits};
        use PropagationPolicy::{Background, Foreground};
        let reference = |uid: &str| OwnerReference {
            uid: uid.into(),
            ..Default::default()
        };
        let meta = ObjectMeta {
            owner_references: Some(vec![reference("a"), reference("b")]),
            ..Default::default()
        };
        for (owners, has_dependents, verdict) in [
            ([Lives, LivesUncached], false, Verdict::Keep),
            ([Unknown, Gone], false, Verdict::Keep),
            ([Lives, Gone], false, Verdict::Retain(vec![reference("a")])),
            ([Waits, Lives], false, Verdict::Retain(vec![reference("b")])),
            ([Gone, Gone], true, Verdict::Delete(Background)),
            ([Waits, Gone], true, Verdict::Delete(Foreground)),
            ([Waits, Gone], false, Verdict::Delete(Background)),
        ] {
            assert_eq!(judge(&meta, &owners, has_dependents), verdict, "{owners:?}");
        }
        assert_eq!(judge(&ObjectMeta::default(), &[], false), Verdict::Keep);
    }
}
