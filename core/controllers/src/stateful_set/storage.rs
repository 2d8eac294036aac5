//! The PersistentVolumeClaims of a StatefulSet's pods, and their owners under the retention policy.
//!
//! Source: `pkg/controller/statefulset/stateful_set_utils.go`.

use super::plan::{ordinal_after, ordinals};
use k8s_openapi::{
    api::{
        apps::v1::StatefulSet,
        core::v1::{PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, Volume},
    },
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use kube::ResourceExt;
use luthier_kube::{ObjectKey, TrimmedPod, VersionedField, key_of, owned_by};

fn templates(set: &StatefulSet) -> impl Iterator<Item = &PersistentVolumeClaim> {
    let spec = set.spec.optional();
    spec.and_then(|s| s.volume_claim_templates.as_ref())
        .into_iter()
        .flatten()
}

/// Builds the claims of the pod with this ordinal from `volumeClaimTemplates`.
pub(crate) fn claims(set: &StatefulSet, ordinal: i32) -> Vec<PersistentVolumeClaim> {
    let selected = set
        .spec
        .optional()
        .and_then(|s| s.selector.match_labels.clone())
        .unwrap_or_default();
    let claim = |t: &PersistentVolumeClaim| {
        let mut labels = t.metadata.labels.clone().unwrap_or_default();
        labels.extend(selected.clone());
        PersistentVolumeClaim {
            metadata: ObjectMeta {
                name: Some(format!("{}-{}-{ordinal}", t.name_any(), set.name_any())),
                namespace: set.namespace(),
                labels: Some(labels),
                annotations: t.metadata.annotations.clone(),
                finalizers: t.metadata.finalizers.clone(),
                ..Default::default()
            },
            spec: t.spec.clone(),
            status: None,
        }
    };
    templates(set).map(claim).collect()
}

/// Adds a volume for each of the pod's claims, replacing any volume with the same name.
pub(crate) fn mount(set: &StatefulSet, pod: &mut Pod, ordinal: i32) {
    let Some(spec) = &mut pod.spec else { return };
    let mut volumes = spec.volumes.take().unwrap_or_default();
    volumes.retain(|v| templates(set).all(|t| t.name_any() != v.name));
    for (template, claim) in templates(set).zip(claims(set, ordinal)) {
        volumes.push(Volume {
            name: template.name_any(),
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                claim_name: claim.name_any(),
                read_only: None,
            }),
            ..Default::default()
        });
    }
    spec.volumes = (!volumes.is_empty()).then_some(volumes);
}

/// Returns the ordinal of the pod that `claim` belongs to, if its name is one of the set's.
pub(crate) fn claim_ordinal(set: &StatefulSet, claim: &PersistentVolumeClaim) -> Option<i32> {
    let name = claim.metadata.name.as_deref()?;
    templates(set)
        .find_map(|t| ordinal_after(name, &format!("{}-{}", t.name_any(), set.name_any())))
}

/// Returns the keys of the sets that `claim` could belong to. Its name is `TEMPLATE-SET-ORDINAL`,
/// and the first two may contain hyphens.
pub(crate) fn possible_sets(claim: &PersistentVolumeClaim) -> Vec<ObjectKey> {
    let ObjectKey { namespace, name } = key_of(claim);
    let Some((prefix, _ordinal)) = name.rsplit_once('-') else {
        return vec![];
    };

    let names = prefix.match_indices('-').map(|(at, _)| &prefix[at + 1..]);
    names.map(|set| ObjectKey::new(&namespace, set)).collect()
}

/// The change that the retention policy requires of a claim's owner references.
#[derive(Debug, PartialEq)]
pub(crate) enum Retention {
    UpToDate,
    Update(Vec<OwnerReference>),
    /// An earlier set or pod of the same name owns the claim, so the garbage collector will delete
    /// it.
    Stale,
    /// Another controller owns the claim, so a `Delete` policy does not apply.
    Conflict,
}

/// Decides which object should own the claim of `ordinal`: the set, the pod if a scale-down removes
/// it, or neither. References to other owners are kept.
pub(crate) fn retention(
    set: &StatefulSet,
    claim: &PersistentVolumeClaim,
    ordinal: i32,
    pod: Option<&TrimmedPod>,
) -> Retention {
    let policy = set
        .spec
        .optional()
        .and_then(|s| s.persistent_volume_claim_retention_policy.as_ref());
    let deletes = |when: Option<&String>| when.is_some_and(|w| w == "Delete");
    let with_set = deletes(policy.and_then(|p| p.when_deleted.as_ref()));
    let with_pod = deletes(policy.and_then(|p| p.when_scaled.as_ref()));
    let (mut ours, mut owners) = (vec![], vec![]);
    for reference in claim.owner_references() {
        let uid = match (reference.api_version.as_str(), reference.kind.as_str()) {
            ("apps/v1", "StatefulSet") if reference.name == set.name_any() => set.uid(),
            ("v1", "Pod") if ordinal_after(&reference.name, &set.name_any()) == Some(ordinal) => {
                pod.and_then(TrimmedPod::uid)
            }
            _ => {
                owners.push(reference.clone());
                continue;
            }
        };
        if uid.as_ref() != Some(&reference.uid) {
            return Retention::Stale;
        }
        ours.push(reference.clone());
    }
    let foreign = owners.iter().any(|r| r.controller == Some(true));
    let wanted = match pod.filter(|_| with_pod && !ordinals(set).contains(&ordinal)) {
        _ if foreign => None,
        Some(pod) => Some(owned_by(pod)),
        None => with_set.then(|| owned_by(set)),
    };
    // A terminating set may be orphaning its claims, so it only removes references.
    let gains = wanted.is_some() && set.metadata.deletion_timestamp.is_some();
    if ours == wanted.as_slice() || gains {
        return if foreign && (with_set || with_pod) {
            Retention::Conflict
        } else {
            Retention::UpToDate
        };
    }
    owners.extend(wanted);
    Retention::Update(owners)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_status::test_pods::pod;
    use k8s_openapi::api::apps::v1::{
        StatefulSetPersistentVolumeClaimRetentionPolicy, StatefulSetSpec,
    };

    fn set(deleted: &str, scaled: &str) -> StatefulSet {
        let mut template = PersistentVolumeClaim::default();
        template.metadata.name = Some("data".into());
        let mut set = StatefulSet {
            spec: Some(StatefulSetSpec {
                volume_claim_templates: Some(vec![template]),
                persistent_volume_claim_retention_policy: Some(
                    StatefulSetPersistentVolumeClaimRetentionPolicy {
                        when_deleted: Some(deleted.into()),
                        when_scaled: Some(scaled.into()),
                    },
                ),
                ..Default::default()
            }),
            ..Default::default()
        };
        set.metadata.name = Some("db".into());
        set.metadata.uid = Some("uid-db".into());
        set
    }

    #[test]
    fn pod_volume_refers_to_the_claim_of_its_ordinal() {
        let set = set("Retain", "Retain");
        let mut p = Pod {
            spec: Some(Default::default()),
            ..Default::default()
        };
        mount(&set, &mut p, 3);
        let volumes = p.spec.unwrap().volumes.unwrap();
        assert_eq!(
            volumes[0]
                .persistent_volume_claim
                .as_ref()
                .unwrap()
                .claim_name,
            "data-db-3"
        );
        assert_eq!(claims(&set, 3)[0].name_any(), "data-db-3");
    }

    fn claim(owners: &[OwnerReference]) -> PersistentVolumeClaim {
        let mut claim = PersistentVolumeClaim::default();
        claim.metadata.owner_references = Some(owners.to_vec());
        claim
    }

    #[test]
    fn every_policy_is_reached_from_every_other_and_keeps_foreign_owners() {
        let foreign = OwnerReference {
            controller: None,
            ..owned_by(&pod("backup", "", None))
        };
        for (deleted, scaled, ordinal, owner) in [
            ("Retain", "Retain", 0, ""),
            ("Retain", "Retain", 3, ""),
            ("Delete", "Retain", 0, "StatefulSet"),
            ("Delete", "Retain", 3, "StatefulSet"),
            ("Retain", "Delete", 0, ""),
            ("Retain", "Delete", 3, "Pod"),
            ("Delete", "Delete", 0, "StatefulSet"),
            ("Delete", "Delete", 3, "Pod"),
        ] {
            let (set, pod) = (
                set(deleted, scaled),
                pod(&format!("db-{ordinal}"), "", None),
            );
            let all = [None, Some(owned_by(&set)), Some(owned_by(&pod))];
            let with = |r: Option<&OwnerReference>| {
                [&foreign].into_iter().chain(r).cloned().collect::<Vec<_>>()
            };
            let wanted = with(all.iter().flatten().find(|r| r.kind == owner));
            for before in all.iter().map(|r| with(r.as_ref())) {
                let expected = if before == wanted {
                    Retention::UpToDate
                } else {
                    Retention::Update(wanted.clone())
                };
                assert_eq!(
                    retention(&set, &claim(&before), ordinal, Some(&pod)),
                    expected
                );
            }
        }
    }

    #[test]
    fn claim_of_another_controller_is_left_alone() {
        let claim = claim(&[owned_by(&pod("backup", "", None))]);
        assert_eq!(
            retention(&set("Delete", "Delete"), &claim, 0, None),
            Retention::Conflict
        );
        assert_eq!(
            retention(&set("Retain", "Retain"), &claim, 0, None),
            Retention::UpToDate
        );
    }

    #[test]
    fn claim_of_an_earlier_set_or_pod_is_stale() {
        let set = set("Delete", "Delete");
        let earlier = OwnerReference {
            uid: "earlier".into(),
            ..owned_by(&set)
        };
        for owner in [earlier, owned_by(&pod("db-0", "", None))] {
            assert_eq!(retention(&set, &claim(&[owner]), 0, None), Retention::Stale);
        }
    }

    #[test]
    fn terminating_set_removes_owner_references_but_adds_none() {
        let deleting = |policy| {
            let mut set = set(policy, "Retain");
            set.metadata.deletion_timestamp = Some(crate::time::api_time(crate::time::at(0)));
            set
        };
        let owned = claim(&[owned_by(&deleting("Retain"))]);
        assert_eq!(
            retention(&deleting("Retain"), &owned, 0, None),
            Retention::Update(vec![])
        );
        assert_eq!(
            retention(&deleting("Delete"), &claim(&[]), 0, None),
            Retention::UpToDate
        );
    }
}
