//! Converts storage objects to the scheduler's types.
//!
//! Source: `pkg/scheduler/framework/plugins/volumebinding/binder.go`.

use crate::{affinity::selector, image::tagged, node::node_selector};
use k8s_openapi::{
    api::{
        core::v1::{PersistentVolume, PersistentVolumeClaim},
        storage::v1::{CSINode, CSIStorageCapacity, StorageClass as ApiClass, VolumeAttachment},
    },
    apimachinery::pkg::api::resource::Quantity,
};
use kube::Resource;
use luthier_kube::{ParsedQuantity, TrimmedPod, TrimmedPodSpec, TrimmedVolume, controller_of};
use luthier_sched::{
    AccessMode, Attachment, Claim, ClaimRef, Disk, NodeInfo, NodeSelector, NodeTerm, Operator,
    PodInfo, PodUid, PodVolume, Requirement, StorageCapacity, StorageClass, Volume,
};
use std::{collections::BTreeMap, sync::Arc};

/// The legacy annotation that names a storage class.
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// The annotation of a claim whose binding to a volume is complete.
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// The annotation that names the node for which a volume is being provisioned.
pub(crate) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The provisioner name of a class without dynamic provisioning.
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

fn annotation<'a>(object: &'a impl Resource, name: &str) -> Option<&'a str> {
    let annotations = object.meta().annotations.as_ref()?;
    annotations.get(name).map(|value| &**value)
}

fn bytes(amounts: Option<&BTreeMap<String, Quantity>>) -> Option<i64> {
    Some(ParsedQuantity::of(amounts?.get("storage")?)?.to_whole())
}

fn access(modes: Option<&Vec<String>>) -> Vec<AccessMode> {
    let mode = |mode: &String| match &**mode {
        "ReadWriteOnce" => Some(AccessMode::OneNode),
        "ReadWriteOncePod" => Some(AccessMode::OnePod),
        "ReadOnlyMany" => Some(AccessMode::ManyRead),
        "ReadWriteMany" => Some(AccessMode::ManyWrite),
        _ => None,
    };
    modes.into_iter().flatten().filter_map(mode).collect()
}

pub(crate) fn claim(of: &PersistentVolumeClaim) -> Claim {
    let meta = &of.metadata;
    let mut claim = Claim::new(
        meta.namespace.as_deref().unwrap_or_default(),
        meta.name.as_deref().unwrap_or_default(),
    );
    claim.uid = meta.uid.as_deref().unwrap_or_default().into();
    claim.ending = meta.deletion_timestamp.is_some();
    claim.bound = annotation(of, BIND_COMPLETED).is_some();
    claim.node = annotation(of, SELECTED_NODE).map(Into::into);
    claim.owner = controller_of(of).map(|owner| PodUid((&*owner.uid).into()));
    let phase = of.status.as_ref().and_then(|s| s.phase.as_deref());
    claim.lost = phase == Some("Lost");
    let Some(spec) = &of.spec else {
        return claim;
    };
    let class = annotation(of, CLASS_ANNOTATION).or(spec.storage_class_name.as_deref());
    claim.class = class.unwrap_or_default().into();
    let resources = spec.resources.as_ref();
    claim.size = bytes(resources.and_then(|r| r.requests.as_ref()));
    claim.access = access(spec.access_modes.as_ref());
    claim.block = spec.volume_mode.as_deref() == Some("Block");
    let attributes = spec.volume_attributes_class_name.as_deref();
    claim.attributes = attributes.unwrap_or_default().into();
    claim.volumes = spec.selector.as_ref().map(|s| selector(Some(s)));
    let volume = spec.volume_name.as_deref().filter(|name| !name.is_empty());
    claim.volume = volume.map(Into::into);
    claim
}

pub(crate) fn volume(of: &PersistentVolume) -> Volume {
    let mut volume = Volume::new(of.metadata.name.as_deref().unwrap_or_default(), 0);
    volume.ending = of.metadata.deletion_timestamp.is_some();
    let labels = of.metadata.labels.iter().flatten();
    volume.labels = labels.map(|(key, value)| (&**key, &**value)).collect();
    let phase = of.status.as_ref().and_then(|s| s.phase.as_deref());
    volume.available = phase == Some("Available");
    let Some(spec) = &of.spec else {
        return volume;
    };
    let class = annotation(of, CLASS_ANNOTATION).or(spec.storage_class_name.as_deref());
    volume.class = class.unwrap_or_default().into();
    volume.size = bytes(spec.capacity.as_ref()).unwrap_or(0);
    volume.access = access(spec.access_modes.as_ref());
    volume.block = spec.volume_mode.as_deref() == Some("Block");
    let attributes = spec.volume_attributes_class_name.as_deref();
    volume.attributes = attributes.unwrap_or_default().into();
    volume.claim = spec.claim_ref.as_ref().map(|of| {
        let part = |part: &Option<String>| part.as_deref().unwrap_or_default().into();
        ClaimRef::new(&part(&of.namespace), &part(&of.name), &part(&of.uid))
    });
    let required = spec
        .node_affinity
        .as_ref()
        .and_then(|a| a.required.as_ref());
    volume.nodes = required.map(node_selector);
    volume.handle = spec
        .csi
        .as_ref()
        .map(|csi| ((&*csi.driver).into(), (&*csi.volume_handle).into()));
    volume
}

pub(crate) fn class(of: &ApiClass) -> StorageClass {
    let provisioner =
        Some(&*of.provisioner).filter(|name| !name.is_empty() && *name != NO_PROVISIONER);
    let name = of.metadata.name.as_deref().unwrap_or_default();
    let waits = of.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer");
    let mut class = StorageClass::new(name, provisioner.map(Into::into)).with_waiting(waits);
    let topologies = of.allowed_topologies.iter().flatten();
    let topologies: Vec<_> = topologies
        .map(|term| {
            let labels = term.match_label_expressions.iter().flatten();
            let one_of = |r: &k8s_openapi::api::core::v1::TopologySelectorLabelRequirement| {
                Requirement::new(&*r.key, Operator::In, r.values.iter().map(|v| &**v))
            };
            NodeTerm::labels(labels.map(one_of))
        })
        .collect();
    if !topologies.is_empty() {
        class.nodes = Some(NodeSelector::any(topologies));
    }
    class
}

pub(crate) fn pool(of: &CSIStorageCapacity) -> StorageCapacity {
    let mut pool = StorageCapacity::default();
    pool.class = (&*of.storage_class_name).into();
    let largest = of.maximum_volume_size.as_ref().or(of.capacity.as_ref());
    pool.largest = largest
        .and_then(ParsedQuantity::of)
        .map(ParsedQuantity::to_whole);
    pool.nodes =
        of.node_topology
            .as_ref()
            .map(|topology| match selector(Some(topology)).requirements {
                none if none.is_empty() => NodeSelector::default(),
                labels => NodeSelector::any([NodeTerm::labels(labels)]),
            });
    pool
}

pub(crate) fn attachment(of: &VolumeAttachment) -> Option<Attachment> {
    let volume = of.spec.source.persistent_volume_name.as_deref()?;
    let driver = Some(&*of.spec.attacher).filter(|name| !name.is_empty())?;
    Some(Attachment::new(driver, &*of.spec.node_name, volume))
}

/// Adds the attach limits of a node's CSI drivers.
pub(crate) fn with_drivers(mut info: NodeInfo, drivers: &CSINode) -> NodeInfo {
    for driver in &drivers.spec.drivers {
        if let Some(limit) = driver.allocatable.as_ref().and_then(|a| a.count) {
            info = info.with_attach_limit(&*driver.name, limit.into());
        }
    }
    info
}

/// Adds the volumes of `spec`.
pub(crate) fn with_volumes(mut info: PodInfo, pod: &TrimmedPod, spec: &TrimmedPodSpec) -> PodInfo {
    for volume in spec.volumes.iter().flatten() {
        if let Some(image) = &volume.image {
            info = info.with_image(tagged(image.reference.as_deref().unwrap_or_default()));
        }
        if let Some(mounted) = mounted(volume, pod) {
            info = info.with_volume(mounted);
        }
    }
    info
}

fn mounted(volume: &TrimmedVolume, pod: &TrimmedPod) -> Option<PodVolume> {
    let disk = |kind: &str, ids: Vec<String>, read_only: Option<bool>| {
        let ids = ids.into_iter().map(|id| Arc::from(format!("{kind}/{id}")));
        let read_only = read_only.unwrap_or(false);
        Some(PodVolume::Disk(Disk::new(ids, read_only)))
    };
    if let Some(claim) = &volume.persistent_volume_claim {
        return Some(PodVolume::Claim((&*claim.claim_name).into()));
    }
    if volume.ephemeral.is_some() {
        let pod = pod.metadata.name.as_deref().unwrap_or_default();
        return Some(PodVolume::OwnClaim(format!("{pod}-{}", volume.name).into()));
    }
    if let Some(d) = &volume.gce_persistent_disk {
        return disk("gce", vec![d.pd_name.clone()], d.read_only);
    }
    if let Some(d) = &volume.aws_elastic_block_store {
        // An EBS volume attaches to only one node, even if it is read-only.
        return disk("aws", vec![d.volume_id.clone()], None);
    }
    if let Some(d) = &volume.iscsi {
        return disk("iscsi", vec![d.iqn.clone()], d.read_only);
    }
    if let Some(d) = &volume.rbd {
        let pool = d.pool.as_deref().unwrap_or("rbd");
        let at = |monitor: &String| format!("{monitor}/{pool}/{}", d.image);
        return disk("rbd", d.monitors.iter().map(at).collect(), d.read_only);
    }
    None
}
