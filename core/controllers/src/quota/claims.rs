//! The quota usage of PersistentVolumeClaims and ResourceClaims.

use super::usage::{scopes, selects};
use crate::volumes::class_of;
use k8s_openapi::api::{
    core::v1::{PersistentVolumeClaim, ResourceQuotaSpec},
    resource::v1::ResourceClaim,
};
use luthier_kube::{ParsedQuantity, VersionedField};
use std::sync::Arc;

/// The charge for a request for all matching devices: the most that one allocation can hold.
const MAX_DEVICES: i64 = 32;

/// Returns the claims' usage of the resource `name`, or `None` if it is not a claim resource.
pub(super) fn volume_claim_usage(
    quota: &ResourceQuotaSpec,
    name: &str,
    claims: &[Arc<PersistentVolumeClaim>],
) -> Option<ParsedQuantity> {
    let split = name.split_once(".storageclass.storage.k8s.io/");
    let (class, what) = split.map_or((None, name), |(class, what)| (Some(class), what));
    let each: fn(&PersistentVolumeClaim) -> ParsedQuantity = match what {
        "requests.storage" => size,
        "persistentvolumeclaims" | "count/persistentvolumeclaims" => |_| ParsedQuantity::whole(1),
        _ => return None,
    };
    let counted = claims
        .iter()
        .filter(|claim| covers(quota, claim) && class.is_none_or(|class| class_of(claim) == class));
    Some(counted.map(|claim| each(claim)).sum())
}

fn size(claim: &PersistentVolumeClaim) -> ParsedQuantity {
    let requested = claim
        .spec
        .iter()
        .flat_map(|s| &s.resources)
        .flat_map(|r| &r.requests);
    let allocated = claim.status.iter().flat_map(|s| &s.allocated_resources);
    let sizes = requested
        .chain(allocated)
        .filter_map(|all| ParsedQuantity::of(all.get("storage")?));
    sizes.max().unwrap_or_default()
}

fn covers(quota: &ResourceQuotaSpec, claim: &PersistentVolumeClaim) -> bool {
    let status = claim.status.as_ref();
    let change = status.and_then(|s| s.modify_volume_status.as_ref());
    let classes = [
        claim
            .spec
            .as_ref()
            .and_then(|s| s.volume_attributes_class_name.as_ref()),
        status.and_then(|s| s.current_volume_attributes_class_name.as_ref()),
        change.and_then(|c| c.target_volume_attributes_class_name.as_ref()),
    ];
    let classes = Vec::from_iter(classes.into_iter().flatten().filter(|c| !c.is_empty()));
    scopes(quota).all(|(scope, term)| {
        scope == "VolumeAttributesClass"
            && match classes.is_empty() {
                true => selects(term, None),
                false => classes.iter().any(|class| selects(term, Some(class))),
            }
    })
}

/// Returns how many devices of a class a claim may get. Of alternatives, the largest counts.
pub(super) fn devices(claim: &ResourceClaim, class: &str) -> ParsedQuantity {
    let requests = claim
        .spec
        .optional()
        .and_then(|spec| spec.devices.as_ref()?.requests.as_ref())
        .into_iter()
        .flatten();
    let each = requests.map(|request| {
        let exact = request
            .exactly
            .iter()
            .map(|r| (&r.device_class_name, &r.allocation_mode, r.count));
        let alternatives = request.first_available.iter().flatten();
        let all =
            exact.chain(alternatives.map(|r| (&r.device_class_name, &r.allocation_mode, r.count)));
        let counts = all
            .filter(|(name, ..)| *name == class)
            .map(|(_, mode, count)| match mode.as_deref() {
                Some("All") => MAX_DEVICES,
                _ => count.unwrap_or(1),
            });
        ParsedQuantity::whole(counts.max().unwrap_or(0))
    });
    each.sum()
}
