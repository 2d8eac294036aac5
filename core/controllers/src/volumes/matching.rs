//! The matching of PersistentVolumes to claims.
//!
//! Source: `FindMatchingVolume` in `k8s.io/component-helpers/storage/volume/pv_helpers.go`.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::{
    ResourceExt,
    core::{Selector, SelectorExt},
};
use luthier_kube::ParsedQuantity;
use std::sync::Arc;

const BETA_CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// Returns the name of the StorageClass that a claim requests, or an empty string.
pub(crate) fn class_of(claim: &PersistentVolumeClaim) -> String {
    let named = claim.annotations().get(BETA_CLASS);
    let spec = claim
        .spec
        .as_ref()
        .and_then(|s| s.storage_class_name.as_ref());
    named.or(spec).cloned().unwrap_or_default()
}

/// Returns whether a claim leaves its class unset. An empty name is an explicit choice of no class.
pub(crate) fn has_no_class(claim: &PersistentVolumeClaim) -> bool {
    let named = claim.spec.iter().any(|s| s.storage_class_name.is_some());
    !named && !claim.annotations().contains_key(BETA_CLASS)
}

fn class_of_volume(volume: &PersistentVolume) -> String {
    let named = volume.annotations().get(BETA_CLASS);
    let spec = volume
        .spec
        .as_ref()
        .and_then(|s| s.storage_class_name.as_ref());
    named.or(spec).cloned().unwrap_or_default()
}

/// Returns whether a volume's `claimRef` refers to this claim, by UID or, if it has none, by name.
pub(crate) fn is_bound_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let of = volume.spec.as_ref().and_then(|s| s.claim_ref.as_ref());
    of.is_some_and(|r| {
        r.name == claim.metadata.name
            && r.namespace == claim.metadata.namespace
            && (r.uid.as_ref().is_none_or(String::is_empty) || r.uid == claim.metadata.uid)
    })
}

/// Returns the reason why an unbound volume cannot satisfy a claim.
pub(crate) fn mismatch(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Option<&'static str> {
    let other_class = class_of_volume(volume) != class_of(claim);
    incompatibility(volume, claim).or(other_class.then_some("storageClassName does not match"))
}

/// Returns the reason why a volume cannot satisfy a claim even if it is pre-bound to it.
fn incompatibility(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Option<&'static str> {
    let (Some(volume_spec), Some(claim_spec)) = (&volume.spec, &claim.spec) else {
        return Some("the volume or the claim has no spec");
    };
    let block = |m: &Option<String>| m.as_deref() == Some("Block");
    let name = |n: &Option<String>| n.clone().unwrap_or_default();
    let requested = claim_spec.resources.as_ref().and_then(|r| {
        r.requests
            .as_ref()?
            .get("storage")
            .and_then(ParsedQuantity::of)
    });
    let rules = [
        (
            volume.metadata.deletion_timestamp.is_some(),
            "the volume is marked for deletion",
        ),
        (
            size(volume) < requested.unwrap_or_default(),
            "requested PV is too small",
        ),
        (
            name(&volume_spec.volume_attributes_class_name)
                != name(&claim_spec.volume_attributes_class_name),
            "volumeAttributesClassName does not match",
        ),
        (
            block(&volume_spec.volume_mode) != block(&claim_spec.volume_mode),
            "incompatible volumeMode",
        ),
        (
            (claim_spec.access_modes.iter().flatten()).any(|m| !access_modes(volume).contains(m)),
            "incompatible accessMode",
        ),
    ];
    let broken = rules.into_iter().find(|(broken, _)| *broken);
    broken.map(|(_, reason)| reason)
}

fn access_modes(volume: &PersistentVolume) -> &[String] {
    let modes = volume.spec.as_ref().and_then(|s| s.access_modes.as_deref());
    modes.unwrap_or_default()
}

fn size(volume: &PersistentVolume) -> ParsedQuantity {
    let capacity = volume
        .spec
        .as_ref()
        .and_then(|s| s.capacity.as_ref()?.get("storage"));
    capacity.and_then(ParsedQuantity::of).unwrap_or_default()
}

/// Returns the volume that is pre-bound to this claim, or else the available one with the fewest
/// access modes and then the smallest size. With `delay_binding`, the choice among available
/// volumes is left to the scheduler.
pub(crate) fn find_best_match<'a>(
    claim: &PersistentVolumeClaim,
    volumes: &'a [Arc<PersistentVolume>],
    delay_binding: bool,
) -> Option<&'a Arc<PersistentVolume>> {
    let selector = claim.spec.as_ref().and_then(|s| s.selector.clone());
    // An invalid selector matches no volume.
    let selector = selector.map(Selector::try_from);
    let compatible = || {
        volumes
            .iter()
            .filter(|v| incompatibility(v, claim).is_none())
    };
    let free = |v: &&Arc<PersistentVolume>| {
        v.spec.as_ref().is_some_and(|s| s.claim_ref.is_none())
            && v.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Available")
            && class_of_volume(v) == class_of(claim)
            && selector
                .as_ref()
                .is_none_or(|s| s.as_ref().is_ok_and(|s| s.matches(v.labels())))
    };
    compatible().find(|v| is_bound_to(v, claim)).or_else(|| {
        compatible()
            .filter(|v| !delay_binding && free(v))
            .min_by_key(|v| (access_modes(v).len(), size(v)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::{
        api::core::v1::{
            ObjectReference, PersistentVolumeClaimSpec, PersistentVolumeSpec,
            PersistentVolumeStatus, VolumeResourceRequirements,
        },
        apimachinery::pkg::api::resource::Quantity,
    };

    fn storage(size: &str) -> Option<std::collections::BTreeMap<String, Quantity>> {
        Some([("storage".to_owned(), Quantity(size.into()))].into())
    }

    fn volume(name: &str, size: &str, class: &str, claim: Option<&str>) -> Arc<PersistentVolume> {
        let mut v = PersistentVolume {
            spec: Some(PersistentVolumeSpec {
                capacity: storage(size),
                access_modes: Some(vec!["ReadWriteOnce".into()]),
                storage_class_name: Some(class.into()),
                claim_ref: claim.map(|c| ObjectReference {
                    name: Some(c.into()),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            status: Some(PersistentVolumeStatus {
                phase: Some("Available".into()),
                ..Default::default()
            }),
            ..Default::default()
        };
        v.metadata.name = Some(name.into());
        Arc::new(v)
    }

    #[test]
    fn claim_matches_its_prebound_volume_or_the_smallest_suitable_one() {
        let mut claim = PersistentVolumeClaim {
            spec: Some(PersistentVolumeClaimSpec {
                access_modes: Some(vec!["ReadWriteOnce".into()]),
                resources: Some(VolumeResourceRequirements {
                    requests: storage("5Gi"),
                    limits: None,
                }),
                ..Default::default()
            }),
            ..Default::default()
        };
        claim.metadata.name = Some("mine".into());
        let mut all = vec![
            volume("small", "1Gi", "", None),
            volume("large", "20Gi", "", None),
            volume("fits", "6Gi", "", None),
            volume("fast", "5Gi", "fast", None),
            volume("taken", "5Gi", "", Some("other")),
        ];
        let name = |all: &[Arc<PersistentVolume>], delay_binding| {
            find_best_match(&claim, all, delay_binding).map(|v| v.name_any())
        };
        assert_eq!(name(&all, false).as_deref(), Some("fits"));
        assert_eq!(name(&all, true), None);
        all.push(volume("made", "30Gi", "", Some("mine")));
        assert_eq!(name(&all, true).as_deref(), Some("made"));
    }
}
