//! Claims and volumes that are in use stay until they are not, however they are deleted.

use crate::{
    error::{Error, Result},
    pod_facts::node,
    writer::{Kind, Writer},
};
use async_trait::async_trait;
use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim, Pod},
    storage::v1::VolumeAttributesClass,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects};

/// Takes a finalizer from an object that is being deleted.
pub(crate) async fn release<K: Kind>(writer: &Writer, object: &K, finalizer: &str) -> Result<()> {
    let released = writer.amend(object, |o| {
        o.finalizers_mut().retain(|f| f != finalizer);
        true
    });
    match released.await {
        Err(e) if !e.has_code(404) && !e.is_gone() => Err(e),
        _ => Ok(()),
    }
}

/// Whether an object goes as soon as this finalizer does.
fn waits<K: Kind>(object: &K, finalizer: &str) -> bool {
    object.meta().deletion_timestamp.is_some() && object.finalizers().iter().any(|f| f == finalizer)
}

/// The claims that a pod uses. One that was never bound to a node uses none yet.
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

/// Lets claims go that no pod uses.
#[derive(Debug)]
pub(crate) struct ProtectedClaims {
    pub(crate) claims: Objects<PersistentVolumeClaim>,
    pub(crate) pods: Objects<Pod>,
    pub(crate) writer: Writer,
}

#[async_trait]
impl ControlLoop for ProtectedClaims {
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
        if let Some(claim) = self.claims.get(key).filter(|c| waits(&**c, FINALIZER)) {
            let pods = self.pods.by_index("namespace", &key.namespace);
            if !pods.iter().any(|p| used(p).contains(key)) {
                release(&self.writer, &*claim, FINALIZER).await?;
            }
        }
        Ok(Next::Done)
    }
}

/// Lets volumes go that are bound to no claim.
#[derive(Debug)]
pub(crate) struct ProtectedVolumes {
    pub(crate) volumes: Objects<PersistentVolume>,
    pub(crate) writer: Writer,
}

#[async_trait]
impl ControlLoop for ProtectedVolumes {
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
        let bound = |v: &PersistentVolume| {
            v.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Bound")
        };
        let volume = self
            .volumes
            .get(key)
            .filter(|v| waits(&**v, FINALIZER) && !bound(v));
        if let Some(volume) = volume {
            release(&self.writer, &*volume, FINALIZER).await?;
        }
        Ok(Next::Done)
    }
}

/// Lets classes of attributes go that no claim and no volume names.
#[derive(Debug)]
pub(crate) struct ProtectedClasses {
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
    wanted.chain(has).map(|n| ObjectKey::new("", n)).collect()
}

fn named_by_volume(volume: &PersistentVolume) -> Vec<ObjectKey> {
    let named = volume
        .spec
        .iter()
        .filter_map(|s| s.volume_attributes_class_name.as_ref());
    named.map(|n| ObjectKey::new("", n)).collect()
}

#[async_trait]
impl ControlLoop for ProtectedClasses {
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
        if let Some(class) = self.classes.get(key).filter(|c| waits(&**c, FINALIZER)) {
            let (claims, volumes) = (self.claims.list(), self.volumes.list());
            let named = claims.iter().any(|c| named_by_claim(c).contains(key))
                || volumes.iter().any(|v| named_by_volume(v).contains(key));
            if !named {
                release(&self.writer, &*class, FINALIZER).await?;
            }
        }
        Ok(Next::Done)
    }
}
