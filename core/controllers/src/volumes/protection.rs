//! The protection controllers: a deleted claim, volume or VolumeAttributesClass stays while it is
//! in use.

use super::ephemeral::{claim_key, is_owner};
use crate::{
    error::{Error, Result},
    finalizers::{is_waiting_for, protect, release},
    live,
    pod_status::node,
    writer::Writer,
};
use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim, Pod},
    storage::v1::VolumeAttributesClass,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects, key_of};
use luthier_macros::async_impl;
use std::time::Duration;

/// The interval between checks of a terminating object that is in use. A short-lived user of the
/// object may cause no event.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the keys of the claims that a pod uses. An unscheduled pod uses none yet.
fn used(pod: &Pod) -> Vec<ObjectKey> {
    if node(pod).is_none() {
        return vec![];
    }
    let volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    let names = volumes.filter_map(|v| match (&v.persistent_volume_claim, &v.ephemeral) {
        (Some(claim), _) => Some(claim.claim_name.clone()),
        (None, Some(_)) => Some(format!("{}-{}", pod.name_any(), v.name)),
        _ => None,
    });
    let namespace = pod.namespace().unwrap_or_default();
    names.map(|n| ObjectKey::new(&namespace, n)).collect()
}

/// Returns whether a pod keeps a claim from being deleted. A claim that the pod owns is free once
/// the pod has shut down, because the pod may be waiting for it in a foreground deletion. Pods own
/// their ephemeral claims, and those of a StatefulSet that scales down with `whenScaled: Delete`.
fn holds(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let key = key_of(claim);
    let shut_down = pod.metadata.deletion_grace_period_seconds == Some(0);
    let mut volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    node(pod).is_some()
        && !(shut_down && is_owner(pod, claim))
        && volumes.any(|volume| match &volume.persistent_volume_claim {
            Some(source) => source.claim_name == key.name,
            None => {
                volume.ephemeral.is_some()
                    && is_owner(pod, claim)
                    && claim_key(pod, &volume.name) == key
            }
        })
}

/// The controller that removes a terminating claim's finalizer once no pod uses the claim.
#[derive(Debug)]
pub(crate) struct PvcProtectionController {
    pub(crate) claims: Objects<PersistentVolumeClaim>,
    pub(crate) pods: Objects<Pod>,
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
        s.objects(&self.claims).watch(&*self.pods, used);
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next> {
        const FINALIZER: &str = "kubernetes.io/pvc-protection";
        let Some(claim) = self.claims.get(key) else {
            return Ok(Next::Done);
        };
        protect(&self.writer, &*claim, FINALIZER).await?;
        if is_waiting_for(&*claim, FINALIZER) {
            let holds = |pod: &Pod| holds(pod, &claim);
            let cached = self.pods.by_index("namespace", &key.namespace);
            if cached.iter().any(|pod| holds(pod))
                || !live::list(self.writer.client(), Some(&key.namespace), holds)
                    .await?
                    .is_empty()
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
