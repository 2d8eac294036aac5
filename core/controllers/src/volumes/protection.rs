//! The protection controllers: a deleted claim, volume or VolumeAttributesClass stays while it is
//! in use.
//!
//! Sources: `pkg/controller/volume/pvcprotection`, `pkg/controller/volume/pvprotection` and
//! `pkg/controller/volume/vacprotection`.

use super::unused_claims::{UnusedClaims, holds, used};
use crate::{
    error::{Error, Result},
    finalizers::{is_waiting_for, protect, release},
    live,
    writer::Writer,
};
use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    storage::v1::VolumeAttributesClass,
};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects, TrimmedPod};
use luthier_macros::async_impl;
use std::time::Duration;

/// The interval between checks of a terminating object that is in use. A short-lived user of the
/// object may cause no event.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The controller that removes a terminating claim's finalizer once no pod uses the claim.
#[derive(Debug)]
pub(crate) struct PvcProtectionController {
    pub(crate) claims: Objects<PersistentVolumeClaim>,
    pub(crate) pods: Objects<TrimmedPod>,
    pub(crate) unused: UnusedClaims,
    pub(crate) writer: Writer,
}

#[async_impl]
impl ControlLoop for PvcProtectionController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "persistentvolumeclaim-protection-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        let claims = self.claims.clone();
        s.objects(&self.claims).watch(&*self.pods, move |pod| {
            let mut keys = used(pod);
            keys.retain(|key| {
                let claim = claims.get(key);
                claim.is_some_and(|claim| claim.metadata.deletion_timestamp.is_some())
            });
            keys
        });
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        const FINALIZER: &str = "kubernetes.io/pvc-protection";
        let Some(claim) = self.claims.get(key) else {
            return Ok(Next::Done);
        };
        protect(&self.writer, &*claim, FINALIZER).await?;
        if is_waiting_for(&*claim, FINALIZER) {
            let cached = self.pods.by_index("luthier/claim", &key.to_string());
            let client = self.writer.client();
            if cached.iter().any(|pod| holds(pod, &claim))
                || !self
                    .unused
                    .confirm(&cx.env, client, &self.claims, &claim)
                    .await?
            {
                return Ok(Next::After(RECHECK_INTERVAL));
            }
            release(&self.writer, &*claim, FINALIZER, |_| true).await?;
        }
        Ok(Next::Done)
    }
}

/// The controller that removes a terminating volume's finalizer once the volume is not bound.
#[derive(Debug)]
pub(crate) struct PvProtectionController {
    pub(crate) volumes: Objects<PersistentVolume>,
    pub(crate) writer: Writer,
}

#[async_impl]
impl ControlLoop for PvProtectionController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "persistentvolume-protection-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.volumes);
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next> {
        const FINALIZER: &str = "kubernetes.io/pv-protection";
        let unbound = |v: &PersistentVolume| {
            v.status.as_ref().and_then(|s| s.phase.as_deref()) != Some("Bound")
        };
        if let Some(volume) = self.volumes.get(key) {
            protect(&self.writer, &*volume, FINALIZER).await?;
            if is_waiting_for(&*volume, FINALIZER) && unbound(&volume) {
                release(&self.writer, &*volume, FINALIZER, unbound).await?;
            }
        }
        Ok(Next::Done)
    }
}

/// The controller that removes a terminating VolumeAttributesClass's finalizer once no claim or
/// volume refers to it.
#[derive(Debug)]
pub(crate) struct VacProtectionController {
    pub(crate) classes: Objects<VolumeAttributesClass>,
    pub(crate) claims: Objects<PersistentVolumeClaim>,
    pub(crate) volumes: Objects<PersistentVolume>,
    pub(crate) writer: Writer,
}

fn named_by_claim(claim: &PersistentVolumeClaim) -> Vec<ObjectKey> {
    let wanted = claim
        .spec
        .iter()
        .filter_map(|s| s.volume_attributes_class_name.as_ref());
    let has = claim
        .status
        .iter()
        .filter_map(|s| s.current_volume_attributes_class_name.as_ref());
    let changes = claim.status.iter().flat_map(|s| &s.modify_volume_status);
    let target = changes.filter_map(|m| m.target_volume_attributes_class_name.as_ref());
    wanted
        .chain(has)
        .chain(target)
        .map(|n| ObjectKey::new("", n))
        .collect()
}

fn named_by_volume(volume: &PersistentVolume) -> Vec<ObjectKey> {
    let named = volume
        .spec
        .iter()
        .filter_map(|s| s.volume_attributes_class_name.as_ref());
    named.map(|n| ObjectKey::new("", n)).collect()
}

#[async_impl]
impl ControlLoop for VacProtectionController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "volumeattributesclass-protection-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.classes)
            .watch(&*self.claims, named_by_claim)
            .watch(&*self.volumes, named_by_volume);
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next> {
        const FINALIZER: &str = "kubernetes.io/vac-protection";
        let Some(class) = self.classes.get(key) else {
            return Ok(Next::Done);
        };
        protect(&self.writer, &*class, FINALIZER).await?;
        if is_waiting_for(&*class, FINALIZER) {
            let by_claim = |c: &PersistentVolumeClaim| named_by_claim(c).contains(key);
            let by_volume = |v: &PersistentVolume| named_by_volume(v).contains(key);
            let client = self.writer.client();
            if self.claims.list().iter().any(|c| by_claim(c))
                || self.volumes.list().iter().any(|v| by_volume(v))
                || !live::list(client, None, by_claim).await?.is_empty()
                || !live::list(client, None, by_volume).await?.is_empty()
            {
                return Ok(Next::After(RECHECK_INTERVAL));
            }
            release(&self.writer, &*class, FINALIZER, |_| true).await?;
        }
        Ok(Next::Done)
    }
}
