//! The PersistentVolume binder and the other volume controllers.
//!
//! The binder binds claims to existing volumes. For dynamic provisioning, it writes the name of the
//! class's provisioner to the claim's annotations, and that provisioner creates the volume.
//!
//! Source: `pkg/controller/volume/persistentvolume/pv_controller.go`.

mod attachments;
mod ephemeral;
mod expansion;
mod matching;
mod protection;
mod reclaim;
mod unused_claims;

pub(crate) use attachments::AttachDetachController;
pub(crate) use ephemeral::EphemeralVolumeController;
pub(crate) use expansion::ExpansionController;
pub(crate) use matching::class_of;
pub(crate) use protection::{
    PvProtectionController, PvcProtectionController, VacProtectionController,
};

use crate::{
    error::{Error, Result},
    finalizers::ignore_obsolete,
    source_index::SourceIndex,
    writer::Writer,
};
use k8s_openapi::api::{
    core::v1::{
        ObjectReference, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimStatus,
    },
    storage::v1::StorageClass,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{Informers, ObjectKey, Objects, ParsedQuantity, Recorder, key_of, version_of};
use luthier_macros::async_impl;
use matching::{find_best_match, has_no_class, is_bound_to, mismatch};
use std::cmp::Reverse;

pub(crate) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
pub(crate) const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
const BETA_DEFAULT_CLASS: &str = "storageclass.beta.kubernetes.io/is-default-class";
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The size of a volume's file system, while a resizer has grown only the device.
const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";
const PROVISIONER: [&str; 2] = [
    "volume.kubernetes.io/storage-provisioner",
    "volume.beta.kubernetes.io/storage-provisioner",
];

/// The index value of the claims that have no volume, and of the volumes that have no claim.
const UNBOUND: &str = "";

/// A key in the work queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Claim(ObjectKey),
    Volume(ObjectKey),
    /// All claims that wait for a volume.
    Waiting,
}

/// The controller that binds volumes to claims. It must run with one worker, or a claim could take
/// two volumes.
#[derive(Debug)]
pub(crate) struct PersistentVolumeBinder {
    claims: Objects<PersistentVolumeClaim>,
    unbound_claims: SourceIndex<PersistentVolumeClaim>,
    volumes: Objects<PersistentVolume>,
    /// The volumes by the key in their `claimRef`, or else [`UNBOUND`].
    volumes_by_claim: SourceIndex<PersistentVolume>,
    classes: Objects<StorageClass>,
    writer: Writer,
    recorder: Recorder,
}

pub(crate) fn is_default(class: &StorageClass) -> bool {
    let marked = |key| class.annotations().get(key).is_some_and(|v| v == "true");
    marked(DEFAULT_CLASS) || marked(BETA_DEFAULT_CLASS)
}

fn phase(claim: &PersistentVolumeClaim) -> &str {
    claim
        .status
        .as_ref()
        .and_then(|s| s.phase.as_deref())
        .unwrap_or("")
}

fn claim_of(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

fn claim_key_of(volume: &PersistentVolume) -> Option<ObjectKey> {
    let reference = claim_of(volume)?;
    Some(ObjectKey::new(
        reference.namespace.as_deref().unwrap_or_default(),
        reference.name.as_deref().unwrap_or_default(),
    ))
}

fn is_unbound(claim: &PersistentVolumeClaim) -> bool {
    !claim.annotations().contains_key(BIND_COMPLETED)
}

/// Returns the name of the volume that a claim is bound to or requests.
pub(crate) fn volume_named_by(claim: &PersistentVolumeClaim) -> Option<&str> {
    let name = claim.spec.as_ref()?.volume_name.as_deref();
    name.filter(|name| !name.is_empty())
}

#[async_impl]
impl ControlLoop for PersistentVolumeBinder {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "persistentvolume-binder-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        s.deltas(
            self.unbound_claims.subscribe(),
            |c: &PersistentVolumeClaim| {
                // A provisioned volume must be released even if its claim is deleted before binding.
                let provisioned = || format!("pvc-{}", c.uid().unwrap_or_default());
                let volume =
                    ObjectKey::new("", volume_named_by(c).map_or_else(provisioned, Into::into));
                vec![Key::Claim(key_of(c)), Key::Volume(volume)]
            },
        );
        s.deltas(self.volumes_by_claim.subscribe(), |v: &PersistentVolume| {
            let claim = claim_key_of(v).map(Key::Claim);
            vec![Key::Volume(key_of(v)), claim.unwrap_or(Key::Waiting)]
        });
        s.watch(&*self.classes, |_: &StorageClass| vec![Key::Waiting]);
    }

    async fn reconcile(&self, _: &Ctx, key: &Key) -> Result<Next> {
        match key {
            Key::Claim(key) => {
                if let Some(claim) = self.claims.get(key) {
                    self.sync_claim(&claim).await?;
                }
            }
            Key::Volume(key) => {
                if let Some(volume) = self.volumes.get(key) {
                    return self.sync_volume(&volume).await;
                }
            }
            Key::Waiting => {
                // A failure for one claim must not block the others.
                let mut result = Ok(());
                for claim in self.unbound_claims.get(UNBOUND) {
                    if is_unbound(&claim) {
                        result = result.and(self.sync_claim(&claim).await);
                    }
                }
                result?;
            }
        }
        Ok(Next::Done)
    }
}

impl PersistentVolumeBinder {
    pub(crate) fn new(informers: &Informers, writer: Writer, recorder: Recorder) -> Self {
        Self {
            claims: informers.all(),
            unbound_claims: SourceIndex::new(informers.all(), |claim| {
                Vec::from_iter(is_unbound(claim).then(|| UNBOUND.to_owned()))
            }),
            volumes: informers.all(),
            volumes_by_claim: SourceIndex::new(informers.all(), |volume| {
                vec![claim_key_of(volume).map_or(UNBOUND.to_owned(), |key| key.to_string())]
            }),
            classes: informers.all(),
            writer,
            recorder,
        }
    }

    async fn sync_claim(&self, claim: &PersistentVolumeClaim) -> Result<()> {
        let was_bound = claim.annotations().contains_key(BIND_COMPLETED);
        let Some(name) = volume_named_by(claim) else {
            if was_bound {
                let note = "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!";
                return self.mark_lost(claim, "ClaimLost", note).await;
            }
            return self.find(claim).await;
        };
        let Some(volume) = self.volumes.get(&ObjectKey::new("", name)) else {
            if was_bound {
                // If the volume is only missing from the cache, its arrival enqueues the claim.
                if phase(claim) == "Lost"
                    || self
                        .writer
                        .get::<PersistentVolume>(None, name)
                        .await?
                        .is_some()
                {
                    return Ok(());
                }
                let note = "Bound claim has lost its PersistentVolume. Data on the volume is lost!";
                return self.mark_lost(claim, "ClaimLost", note).await;
            }
            return self.mark_pending(claim).await;
        };
        let mismatch = mismatch(&volume, claim);
        if is_bound_to(&volume, claim)
            || (claim_of(&volume).is_none() && (was_bound || mismatch.is_none()))
        {
            return self.bind(&volume, claim).await;
        }
        if was_bound {
            let note = "Two claims are bound to the same volume, this one is bound incorrectly";
            return self.mark_lost(claim, "ClaimMisbound", note).await;
        }
        let (reason, note) = match claim_of(&volume) {
            Some(_) => (
                "FailedBinding",
                format!("volume {name:?} already bound to a different claim."),
            ),
            None => (
                "VolumeMismatch",
                format!(
                    "Cannot bind to requested volume {name:?}: {}",
                    mismatch.unwrap_or_default()
                ),
            ),
        };
        self.recorder.warning(claim, reason, note);
        self.mark_pending(claim).await
    }

    /// Binds a claim that names no volume to the best match, or requests provisioning.
    async fn find(&self, claim: &PersistentVolumeClaim) -> Result<()> {
        let class = class_of(claim);
        let class = self.classes.get(&ObjectKey::new("", &class));
        let delay_binding = class
            .as_ref()
            .and_then(|c| c.volume_binding_mode.as_deref())
            == Some("WaitForFirstConsumer");
        let has_selected_node = claim.annotations().contains_key(SELECTED_NODE);
        // A volume that this controller has just taken may still be indexed as unbound.
        let mut candidates = self.volumes_by_claim.get(&key_of(claim).to_string());
        candidates.extend(self.volumes_by_claim.get(UNBOUND));
        if let Some(volume) = find_best_match(claim, &candidates, delay_binding) {
            return self.bind(volume, claim).await;
        }
        if has_no_class(claim)
            && let Some(default) = self.default_class()
        {
            let assigned = self
                .writer
                .update(claim, "it has no class and a default exists", |c| {
                    let unset = has_no_class(c);
                    c.spec.get_or_insert_default().storage_class_name = Some(default.clone());
                    unset
                });
            return assigned.await.map(drop);
        }
        match class.filter(|c| c.provisioner != "kubernetes.io/no-provisioner") {
            _ if delay_binding && !has_selected_node => {
                let note = "waiting for first consumer to be created before binding";
                self.recorder.normal(claim, "WaitForFirstConsumer", note);
            }
            Some(class) => {
                if PROVISIONER
                    .iter()
                    .any(|p| claim.annotations().get(*p) != Some(&class.provisioner))
                {
                    let annotated = self.writer.update(claim, "it needs a provisioner", |c| {
                        for name in PROVISIONER {
                            c.annotations_mut()
                                .insert(name.into(), class.provisioner.clone());
                        }
                        true
                    });
                    annotated.await?;
                    return Ok(()); // This update enqueues the claim again.
                }
                let note = format!(
                    "Waiting for a volume to be created either by the external provisioner {:?} or manually by the system administrator.",
                    class.provisioner
                );
                self.recorder.normal(claim, "ExternalProvisioning", note);
            }
            None if !class_of(claim).is_empty() => {
                let name = class_of(claim);
                let note = match self.classes.get(&ObjectKey::new("", &name)) {
                    Some(_) => {
                        format!("no volume is available, and class {name:?} provisions none")
                    }
                    None => format!("storageclass.storage.k8s.io {name:?} not found"),
                };
                self.recorder.warning(claim, "ProvisioningFailed", note);
            }
            None => {
                let note =
                    "no persistent volumes available for this claim and no storage class is set";
                self.recorder.normal(claim, "FailedBinding", note);
            }
        }
        self.mark_pending(claim).await
    }

    /// Returns the class for claims that were created before there was a default: the newest
    /// default, then the first by name.
    fn default_class(&self) -> Option<String> {
        let defaults = self.classes.list().into_iter().filter(|c| is_default(c));
        let best = defaults.min_by_key(|c| (Reverse(c.creation_timestamp()), c.name_any()));
        best.map(|class| class.name_any())
    }

    /// Binds a volume and a claim to each other. The volume is written first, because only one
    /// claim can win that write.
    async fn bind(&self, volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Result<()> {
        let uid = &claim.metadata.uid;
        let mut volume = volume.clone();
        if claim_of(&volume).is_none_or(|r| r.uid != *uid) {
            // A volume taken for a claim that is gone would be released, and perhaps deleted.
            let live = self.writer.get_live(claim).await?;
            if live.is_none_or(|live| volume_named_by(&live) != volume_named_by(claim)) {
                return Ok(());
            }
            let matched = volume.spec.clone();
            let bound_by_controller = claim_of(&volume).is_none();
            let taken = self
                .writer
                .update(&volume, "it is being bound to a claim", |v| {
                    let free = v.spec == matched
                        && v.metadata.deletion_timestamp == volume.metadata.deletion_timestamp;
                    if bound_by_controller {
                        v.annotations_mut()
                            .insert(BOUND_BY_CONTROLLER.into(), "yes".into());
                    }
                    v.spec.get_or_insert_default().claim_ref = Some(ObjectReference {
                        api_version: Some("v1".into()),
                        kind: Some("PersistentVolumeClaim".into()),
                        name: claim.metadata.name.clone(),
                        namespace: claim.metadata.namespace.clone(),
                        uid: uid.clone(),
                        resource_version: claim.metadata.resource_version.clone(),
                        field_path: None,
                    });
                    free
                });
            volume = taken.await?;
            self.volumes.observed(version_of(&volume)).await;
        }
        // Only `sync_volume`, which reads the claim from the API server, rebinds a released volume.
        if reclaim::is_released(&volume) && claim.annotations().contains_key(BIND_COMPLETED) {
            return Ok(());
        }
        self.set_phase(&volume, "Bound", None).await?;
        let name = volume.metadata.name.clone();
        let mut claim = claim.clone();
        let has = volume_named_by(&claim).map(ToOwned::to_owned);
        if has != name || !claim.annotations().contains_key(BIND_COMPLETED) {
            let update = self
                .writer
                .update(&claim, "it is being bound to a volume", |c| {
                    let still_unbound =
                        volume_named_by(c).is_none() || volume_named_by(c) == name.as_deref();
                    c.spec.get_or_insert_default().volume_name.clone_from(&name);
                    let annotations = c.annotations_mut();
                    annotations.insert(BIND_COMPLETED.into(), "yes".into());
                    if has.is_none() {
                        annotations.insert(BOUND_BY_CONTROLLER.into(), "yes".into());
                    }
                    still_unbound
                });
            claim = update.await?;
        }
        if claim.status != Some(bound_status(&claim, &volume)) {
            let update = |c: &mut PersistentVolumeClaim| c.status = Some(bound_status(c, &volume));
            self.writer.update_status(&claim, update).await?;
        }
        Ok(())
    }

    async fn mark_pending(&self, claim: &PersistentVolumeClaim) -> Result<()> {
        self.set_claim_phase(claim, "Pending").await
    }

    async fn mark_lost(
        &self,
        claim: &PersistentVolumeClaim,
        reason: &str,
        note: &str,
    ) -> Result<()> {
        if phase(claim) != "Lost" {
            self.recorder.warning(claim, reason, note);
        }
        self.set_claim_phase(claim, "Lost").await
    }

    async fn set_claim_phase(&self, claim: &PersistentVolumeClaim, to: &str) -> Result<()> {
        if phase(claim) == to {
            return Ok(());
        }
        let written = self.writer.update_status_if(claim, |c| {
            let status = c.status.get_or_insert_default();
            status.phase = Some(to.into());
            status.access_modes = None;
            status.capacity = None;
            status.current_volume_attributes_class_name = None;
            c.metadata.resource_version == claim.metadata.resource_version
        });
        ignore_obsolete(written.await)
    }
}

/// Returns the status of a claim that is bound to `volume`. Capacity and attributes class are taken
/// from the volume only at binding; afterwards they belong to the volume's resizer.
fn bound_status(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> PersistentVolumeClaimStatus {
    let spec = volume.spec.clone().unwrap_or_default();
    let mut status = claim.status.clone().unwrap_or_default();
    if phase(claim) != "Bound" {
        status.capacity = spec.capacity;
        // The smaller capacity makes the kubelet finish an expansion that an earlier claim began.
        let earlier = volume.annotations().get(PRE_RESIZE_CAPACITY);
        let earlier = earlier.map(|size| Quantity(size.clone()));
        if let Some(size) = earlier.filter(|size| ParsedQuantity::of(size).is_some()) {
            let capacity = status.capacity.get_or_insert_default();
            capacity.insert("storage".into(), size);
        }
        status.current_volume_attributes_class_name = spec.volume_attributes_class_name;
    }
    status.phase = Some("Bound".into());
    status.access_modes = spec.access_modes;
    status
}
