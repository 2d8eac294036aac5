//! The quota usage of PersistentVolumeClaims and ResourceClaims.
//!
//! Sources: `pkg/quota/v1/evaluator/core/persistent_volume_claims.go` and
//! `pkg/quota/v1/evaluator/core/resource_claims.go`.

use super::usage::{compute_usage, in_format_of, scopes, selects};
use crate::volumes::class_of;
use k8s_openapi::api::{
    core::v1::{PersistentVolumeClaim, ResourceQuotaSpec},
    resource::v1::{DeviceClass, ResourceClaim},
};
use kube::ResourceExt;
use luthier_apimachinery::quantity::Quantity as Amount;
use luthier_kube::{ParsedQuantity, TrimmedPod, VersionedField, rules::EXTENDED_CLAIM_ANNOTATION};
use std::{collections::BTreeMap, sync::Arc};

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

/// Returns [`volume_claim_usage`] in the format of the requests that it adds up.
pub(super) fn formatted_usage(
    quota: &ResourceQuotaSpec,
    name: &str,
    claims: &[Arc<PersistentVolumeClaim>],
) -> Option<Amount> {
    let total = volume_claim_usage(quota, name, claims)?;
    let terms = claims.iter().filter_map(|claim| {
        let own = volume_claim_usage(quota, name, std::slice::from_ref(claim))?;
        let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
        let is_term = own.to_nano() > 0 && name.ends_with("requests.storage");
        requests.get("storage").filter(|_| is_term)
    });
    Some(in_format_of(terms, total))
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
            && if classes.is_empty() {
                selects(term, None)
            } else {
                classes.iter().any(|class| selects(term, Some(class)))
            }
    })
}

/// Returns the devices that claims hold as the extended resource `name`. A pod's own request is
/// counted with the pod, and covers one of its claims.
pub(super) fn extended_usage(
    name: &str,
    claims: &[Arc<ResourceClaim>],
    classes: &[Arc<DeviceClass>],
    pods: &[Arc<TrimmedPod>],
) -> ParsedQuantity {
    let named = classes.iter().filter(|class| {
        class
            .spec
            .optional()
            .and_then(|spec| spec.extended_resource_name.as_deref())
            == name.strip_prefix("requests.")
    });
    let implicit = name.strip_prefix("requests.deviceclass.resource.kubernetes.io/");
    let classes = Vec::from_iter(
        named
            .filter_map(|class| class.metadata.name.as_deref())
            .chain(implicit),
    );
    let mut covered = BTreeMap::from_iter(
        pods.iter()
            .filter_map(|pod| pod.uid().zip(compute_usage(pod, name))),
    );
    let each = claims.iter().map(|claim| {
        let held: ParsedQuantity = classes.iter().map(|class| devices(claim, class)).sum();
        let is_of_pod = claim
            .annotations()
            .get(EXTENDED_CLAIM_ANNOTATION)
            .is_some_and(|mark| mark == "true");
        let owner = claim
            .owner_references()
            .iter()
            .find(|owner| is_of_pod && owner.controller == Some(true));
        let counted = owner
            .and_then(|owner| covered.remove(&owner.uid))
            .unwrap_or_default();
        ParsedQuantity::whole((held.to_whole() - counted.to_whole()).max(0))
    });
    each.sum()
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

#[cfg(test)]
mod tests {
    use super::*;

    fn read<K: serde::de::DeserializeOwned>(json: &str) -> Arc<K> {
        Arc::new(serde_json::from_str(json).unwrap())
    }

    #[test]
    fn claims_count_as_extended_resources_beyond_the_request_of_their_pod() {
        let classes = [read(
            r#"{"metadata":{"name":"gpu"},"spec":{"extendedResourceName":"a.io/gpu"}}"#,
        )];
        let pods = [read(
            r#"{"metadata":{"uid":"u"},"spec":{"containers":[
                {"name":"c","resources":{"requests":{"a.io/gpu":"2"}}}]}}"#,
        )];
        let claim = read(
            r#"{"metadata":{
                "annotations":{"resource.kubernetes.io/extended-resource-claim":"true"},
                "ownerReferences":[{"uid":"u","controller":true}]},
            "spec":{"devices":{"requests":[{"exactly":{"deviceClassName":"gpu","count":3}}]}}}"#,
        );
        let claims = [Arc::clone(&claim), claim];
        let usage = |name| extended_usage(name, &claims, &classes, &pods).to_whole();
        assert_eq!(usage("requests.a.io/gpu"), 4);
        assert_eq!(usage("requests.deviceclass.resource.kubernetes.io/gpu"), 6);
        assert_eq!(usage("requests.a.io/other"), 0);
    }
}
