//! Creates and deletes the ResourceClaim for a pod's extended resources.
//!
//! Source: `pkg/scheduler/framework/plugins/dynamicresources/extendeddynamicresources.go`.

use super::FINALIZER;
use k8s_openapi::{
    api::{
        core::v1::PodExtendedResourceClaimStatus,
        resource::v1::{self as api, ResourceClaim},
    },
    apimachinery::pkg::apis::meta::v1::OwnerReference,
};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions},
};
use luthier_kube::{TrimmedPod, VersionedField, rules::EXTENDED_CLAIM_ANNOTATION};
use luthier_sched::{
    PodInfo,
    devices::{DeviceClaim, DeviceCount},
};
use serde_json::json;

/// Builds the claim that a placeholder stands for.
pub(super) fn new_claim(pod: &PodInfo, placeholder: &DeviceClaim) -> ResourceClaim {
    let all = placeholder.requests.iter().flat_map(|r| &r.alternatives);
    let requests = all.map(|request| api::DeviceRequest {
        name: request.name.to_string(),
        exactly: Some(api::ExactDeviceRequest {
            device_class_name: request.class.to_string(),
            allocation_mode: Some("ExactCount".into()),
            count: match request.count {
                DeviceCount::Exactly(count) => i64::try_from(count).ok(),
                _ => None,
            },
            ..Default::default()
        }),
        ..Default::default()
    });
    let devices = api::DeviceClaim {
        requests: Some(requests.collect()),
        ..Default::default()
    };
    let mut claim = ResourceClaim {
        spec: VersionedField::present(api::ResourceClaimSpec {
            devices: Some(devices),
        }),
        ..Default::default()
    };

    // The API server keeps 58 characters of a prefix.
    let name = format!("{:.38}", pod.name);
    let name = name.trim_end_matches(['.', '-']);
    let meta = &mut claim.metadata;
    meta.generate_name = Some(format!("{name}-extended-resources-"));
    meta.namespace = Some(pod.namespace.to_string());
    meta.annotations = Some([(EXTENDED_CLAIM_ANNOTATION.into(), "true".into())].into());
    meta.finalizers = Some(vec![FINALIZER.into()]);
    meta.owner_references = Some(vec![OwnerReference {
        api_version: "v1".into(),
        kind: "Pod".into(),
        name: pod.name.to_string(),
        uid: pod.uid.0.to_string(),
        controller: Some(true),
        ..Default::default()
    }]);
    claim
}

pub(super) fn is_in_status(pod: &TrimmedPod) -> bool {
    let mut status = pod.status.iter();
    status.any(|status| status.extended_resource_claim_status.is_some())
}

/// Sets or clears the pod's `extendedResourceClaimStatus`.
pub(super) async fn set_status(
    client: &Client,
    pod: &PodInfo,
    status: Option<PodExtendedResourceClaimStatus>,
) -> kube::Result<()> {
    let patch = Patch::Merge(json!({
        "metadata": { "uid": *pod.uid.0 },
        "status": { "extendedResourceClaimStatus": status },
    }));
    let pods = Api::<TrimmedPod>::namespaced(client.clone(), &pod.namespace);
    let params = PatchParams::default();
    pods.patch_status(&pod.name, &params, &patch).await?;
    Ok(())
}

/// Deletes a claim, although it is allocated and reserved. Its pod must not be bound.
pub(super) async fn delete(
    claims: &Api<ResourceClaim>,
    mut claim: ResourceClaim,
) -> kube::Result<()> {
    let name = claim.name_any();
    if claim.finalizers().iter().any(|f| f == FINALIZER) {
        claim.finalizers_mut().retain(|f| f != FINALIZER);
        claims
            .replace(&name, &PostParams::default(), &claim)
            .await?;
    }

    let params = DeleteParams::default().preconditions(Preconditions {
        uid: claim.metadata.uid,
        resource_version: None,
    });
    claims.delete(&name, &params).await.map(drop)
}
