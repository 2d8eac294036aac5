//! The volume's side of binding: its phase, and what happens when its claim is gone.
//!
//! Source: `syncVolume` in `pkg/controller/volume/persistentvolume/pv_controller.go`.

use super::{BOUND_BY_CONTROLLER, PersistentVolumeBinder, claim_of, volume_named_by};
use crate::{error::Result, finalizers::ignore_obsolete};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;
use luthier_apimachinery::inherited;
use luthier_core::Next;
use luthier_kube::ObjectKey;
use std::{sync::Arc, time::Duration};

const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const MIGRATED_TO: &str = "pv.kubernetes.io/migrated-to";
/// The interval between checks of a volume's claim. A claim that does not name the volume yet does
/// not enqueue it when the claim is deleted or bound elsewhere.
const RESYNC_INTERVAL: Duration = Duration::from_secs(15);

fn phase(volume: &PersistentVolume) -> &str {
    let phase = volume.status.as_ref().and_then(|s| s.phase.as_deref());
    phase.unwrap_or_default()
}

pub(super) fn is_released(volume: &PersistentVolume) -> bool {
    matches!(phase(volume), "Released" | "Failed")
}

fn policy(volume: &PersistentVolume) -> &str {
    let policy = volume
        .spec
        .as_ref()
        .and_then(|s| s.persistent_volume_reclaim_policy.as_deref());
    policy.unwrap_or("Retain")
}

/// Returns whether the API would reject the release, because the disk may be another cluster's.
fn is_deletion_held(volume: &PersistentVolume) -> bool {
    let is_inherited = volume.labels().contains_key(inherited::LABEL);
    is_inherited && policy(volume) == "Delete" && !is_released(volume)
}

/// Returns an event's reason and message if nothing can carry out a volume's reclaim policy.
fn reclaim_failure(volume: &PersistentVolume) -> Option<(&'static str, &'static str)> {
    let annotations = volume.annotations();
    let has_deleter = (annotations.get(PROVISIONED_BY))
        .is_some_and(|by| !by.starts_with("kubernetes.io/"))
        || volume.spec.iter().any(|spec| spec.csi.is_some());
    match policy(volume) {
        _ if annotations.contains_key(MIGRATED_TO) => None,
        "Delete" if !has_deleter => Some((
            "VolumeFailedDelete",
            "no deletable volume plugin matched: no provisioner manages this volume; remove its \
             data and delete it by hand",
        )),
        "Recycle" => Some((
            "VolumeFailedRecycle",
            "the reclaim policy Recycle is not supported; remove the volume's data by hand",
        )),
        _ => None,
    }
}

impl PersistentVolumeBinder {
    pub(super) async fn sync_volume(&self, volume: &PersistentVolume) -> Result<Next> {
        let reference = claim_of(volume).filter(|r| r.uid.as_ref().is_some_and(|u| !u.is_empty()));
        let Some(reference) = reference else {
            self.set_phase(volume, "Available", None).await?;
            return Ok(Next::Done);
        };
        let key = ObjectKey::new(
            reference.namespace.clone().unwrap_or_default(),
            reference.name.clone().unwrap_or_default(),
        );
        let is_referenced = |claim: &PersistentVolumeClaim| claim.metadata.uid == reference.uid;
        let mut claim = self.claims.get(&key).filter(|claim| is_referenced(claim));
        let released = is_released(volume);
        if claim.is_none() && !released && !key.name.is_empty() {
            let live = self.writer.get(Some(&key.namespace), &key.name).await?;
            claim = live.filter(is_referenced).map(Arc::new);
        }
        let Some(claim) = claim else {
            self.reclaim(volume).await?;
            return Ok(Next::Done);
        };
        let provisioned = volume.annotations().contains_key(PROVISIONED_BY);
        match volume_named_by(&claim) {
            // The claim's reconcile completes the binding.
            None => {}
            Some(name) if name == volume.name_any() => {
                // A stale cache may still show the claim of a volume that was correctly released.
                let is_stale = released && self.writer.get_live(&*claim).await?.is_none();
                if !is_stale {
                    self.set_phase(volume, "Bound", None).await?;
                }
            }
            // A claim's volume never changes, so this one has never held the claim's data.
            Some(_) if provisioned && policy(volume) == "Delete" => self.reclaim(volume).await?,
            Some(_) => self.unbind(volume).await?,
        }
        Ok(Next::After(RESYNC_INTERVAL))
    }

    /// Releases a volume. Deleting it is left to its provisioner.
    async fn reclaim(&self, volume: &PersistentVolume) -> Result<()> {
        match reclaim_failure(volume) {
            _ if phase(volume) == "Failed" => Ok(()),
            None if is_deletion_held(volume) => {
                let message = inherited::refusal("persistentvolumes", &volume.name_any());
                self.recorder.warning(volume, "VolumeFailedDelete", message);
                Ok(())
            }
            None => self.set_phase(volume, "Released", None).await,
            Some((reason, message)) => {
                self.set_phase(volume, "Failed", Some(message)).await?;
                self.recorder.warning(volume, reason, message);
                Ok(())
            }
        }
    }

    /// Unbinds a volume. A `claimRef` that a user set is kept, without the claim's UID.
    async fn unbind(&self, volume: &PersistentVolume) -> Result<()> {
        let written = self
            .writer
            .update(volume, "its claim does not use it", |v| {
                let unchanged = claim_of(v) == claim_of(volume);
                let bound_by_controller = v.annotations_mut().remove(BOUND_BY_CONTROLLER).is_some();
                let reference = &mut v.spec.get_or_insert_default().claim_ref;
                match reference {
                    Some(reference) if !bound_by_controller => reference.uid = None,
                    _ => *reference = None,
                }
                unchanged
            });
        ignore_obsolete(written.await)
    }

    /// Sets the phase, unless the volume has another claim by now: `Released` on a volume in use
    /// would make its provisioner delete the data.
    pub(super) async fn set_phase(
        &self,
        volume: &PersistentVolume,
        new: &str,
        message: Option<&str>,
    ) -> Result<()> {
        if phase(volume) == new {
            return Ok(());
        }
        let written = self.writer.update_status_if(volume, |v| {
            let status = v.status.get_or_insert_default();
            (status.phase, status.message) = (Some(new.into()), message.map(Into::into));
            claim_of(v) == claim_of(volume) && policy(v) == policy(volume)
        });
        ignore_obsolete(written.await)
    }
}
