//! The PersistentVolume for a claim, and the claims that cannot get one.

use super::PROVISIONER;
use k8s_openapi::api::{
    core::v1::{
        LocalVolumeSource, Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm,
        PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, VolumeNodeAffinity,
    },
    storage::v1::StorageClass,
};
use kube::{Resource, ResourceExt, api::ObjectMeta};
use std::path::Path;

/// Keeps a volume that is deleted before its claim until its directory has been removed.
pub(super) const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const NODE_ANNOTATION: &str = "local.path.provisioner/selected-node";
const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
const MAX_FILE_NAME_BYTES: usize = 255;

pub(super) fn volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default())
}

/// Returns `<volume>_<namespace>_<claim>`. The volume's name alone makes it unique.
pub(super) fn directory_name(claim: &PersistentVolumeClaim) -> String {
    let namespace = claim.namespace().unwrap_or_default();
    let name = claim.name_any();
    let full = format!("{}_{namespace}_{name}", volume_name(claim));
    full.chars().take(MAX_FILE_NAME_BYTES).collect()
}

/// Returns the reason why a claim cannot be provisioned, if it requests an unsupported feature.
pub(super) fn unsupported_reason(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
) -> Option<&'static str> {
    let spec = claim.spec.as_ref()?;
    let shared = |mode: &String| !matches!(&**mode, "ReadWriteOnce" | "ReadWriteOncePod");
    let selects = spec.selector.as_ref().is_some_and(|selector| {
        selector.match_labels.iter().any(|all| !all.is_empty())
            || selector.match_expressions.iter().any(|all| !all.is_empty())
    });
    let rules = [
        (
            spec.volume_mode.as_deref() == Some("Block"),
            "spec.volumeMode: Block is not supported, only Filesystem",
        ),
        (
            spec.access_modes.iter().flatten().any(shared),
            "spec.accessModes: only ReadWriteOnce and ReadWriteOncePod are supported",
        ),
        (selects, "spec.selector is not supported"),
        (
            spec.data_source.is_some() || spec.data_source_ref.is_some(),
            "spec.dataSource is not supported: a local volume starts empty",
        ),
        (
            spec.volume_attributes_class_name
                .iter()
                .any(|n| !n.is_empty()),
            "spec.volumeAttributesClassName is not supported",
        ),
        (
            class.volume_binding_mode.as_deref() != Some("WaitForFirstConsumer"),
            "the StorageClass must have volumeBindingMode: WaitForFirstConsumer",
        ),
        (
            class.mount_options.iter().any(|all| !all.is_empty()),
            "mountOptions of the StorageClass are not supported",
        ),
        (
            class.parameters.iter().any(|all| !all.is_empty()),
            "parameters of the StorageClass are not supported",
        ),
    ];
    let broken = rules.into_iter().find(|(broken, _)| *broken);
    broken.map(|(_, reason)| reason)
}

/// Returns the volume for a claim whose directory `node` has created at `path`.
///
/// The path comes from the node. It is accepted only with the name that the provisioner chose, so
/// that a node cannot point a volume at an existing directory.
pub(super) fn volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
    path: &str,
) -> Result<PersistentVolume, String> {
    let name = node.name_any();
    if !path.starts_with('/') || !Path::new(path).ends_with(directory_name(claim)) {
        return Err(format!("node {name} reported the unexpected path {path:?}"));
    }
    let hostname = node.labels().get(HOSTNAME_LABEL);
    let hostname = hostname.ok_or_else(|| format!("node {name} has no label {HOSTNAME_LABEL}"))?;
    let on_node = NodeSelectorTerm {
        match_expressions: Some(vec![NodeSelectorRequirement {
            key: HOSTNAME_LABEL.into(),
            operator: "In".into(),
            values: Some(vec![hostname.clone()]),
        }]),
        match_fields: None,
    };
    let wanted = claim.spec.clone().unwrap_or_default();
    let mut capacity = wanted
        .resources
        .and_then(|r| r.requests)
        .unwrap_or_default();
    capacity.retain(|resource, _| resource == "storage");
    let policy = class.reclaim_policy.as_deref().unwrap_or("Delete");
    let annotations = [(PROVISIONED_BY, PROVISIONER), (NODE_ANNOTATION, &name)];
    Ok(PersistentVolume {
        metadata: ObjectMeta {
            name: Some(volume_name(claim)),
            annotations: Some(annotations.map(|(k, v)| (k.into(), v.into())).into()),
            finalizers: Some(vec![FINALIZER.into()]),
            ..Default::default()
        },
        spec: Some(PersistentVolumeSpec {
            access_modes: wanted.access_modes,
            capacity: Some(capacity),
            claim_ref: Some(claim.object_ref(&())),
            local: Some(LocalVolumeSource {
                path: path.into(),
                fs_type: None,
            }),
            node_affinity: Some(VolumeNodeAffinity {
                required: Some(NodeSelector {
                    node_selector_terms: vec![on_node],
                }),
            }),
            persistent_volume_reclaim_policy: Some(policy.into()),
            storage_class_name: class.metadata.name.clone(),
            volume_mode: Some("Filesystem".into()),
            ..Default::default()
        }),
        status: None,
    })
}

/// Returns the node and the path of a volume that this provisioner created.
pub(super) fn location(volume: &PersistentVolume) -> Option<(&str, &str)> {
    let annotations = volume.annotations();
    annotations
        .get(PROVISIONED_BY)
        .filter(|by| *by == PROVISIONER)?;
    let path = &volume.spec.as_ref()?.local.as_ref()?.path;
    Some((annotations.get(NODE_ANNOTATION)?, path))
}

/// Returns whether a volume belongs, or belonged, to a claim and is to be deleted with it.
pub(super) fn is_deleted_with_claim(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().is_some_and(|spec| {
        let claim = spec.claim_ref.as_ref().and_then(|claim| claim.uid.as_ref());
        spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete")
            && claim.is_some_and(|uid| !uid.is_empty())
    })
}

/// Returns whether a volume's directory is to be removed now.
pub(super) fn is_due(volume: &PersistentVolume) -> bool {
    let phase = volume.status.as_ref().and_then(|s| s.phase.as_deref());
    phase == Some("Released") && is_deleted_with_claim(volume)
}
