//! PersistentVolumes and the claims that get them.
//!
//! Volumes that exist are bound here. Volumes that a class provisions are made by its provisioner, which finds its name
//! in the claim's annotations.

mod matching;
mod protection;

pub(crate) use matching::class_of;
pub(crate) use protection::{ProtectedClaims, ProtectedClasses, ProtectedVolumes, release};

use crate::{
    error::{Error, Result},
    writer::Writer,
};
use async_trait::async_trait;
use k8s_openapi::api::{
    core::v1::{
        ObjectReference, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimStatus,
    },
    storage::v1::StorageClass,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{ObjectKey, Objects, Recorder, key_of, version_of};
use matching::{best, has_no_class, is_for, suits};
use std::cmp::Reverse;

pub(crate) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
pub(crate) const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
const BETA_DEFAULT_CLASS: &str = "storageclass.beta.kubernetes.io/is-default-class";
const BOUND: &str = "pv.kubernetes.io/bind-completed";
const BY_US: &str = "pv.kubernetes.io/bound-by-controller";
const PROVISIONER: [&str; 2] = [
    "volume.kubernetes.io/storage-provisioner",
    "volume.beta.kubernetes.io/storage-provisioner",
];

/// What is looked at.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Claim(ObjectKey),
    Volume(ObjectKey),
    /// All claims that wait for a volume.
    Waiting,
}

/// Binds volumes to claims.
#[derive(Debug)]
pub(crate) struct VolumeBinding {
    pub(crate) claims: Objects<PersistentVolumeClaim>,
    pub(crate) volumes: Objects<PersistentVolume>,
    pub(crate) classes: Objects<StorageClass>,
    pub(crate) writer: Writer,
    pub(crate) recorder: Recorder,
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

#[async_trait]
impl ControlLoop for VolumeBinding {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "persistentvolume-binder-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        s.watch(&*self.claims, |c: &PersistentVolumeClaim| {
            let volume = c
                .spec
                .as_ref()
                .and_then(|s| s.volume_name.as_ref())
                .filter(|v| !v.is_empty());
            // A provisioned volume must be released even if its claim is deleted before binding.
            let provisioned = || format!("pvc-{}", c.uid().unwrap_or_default());
            let volume = ObjectKey::new("", volume.cloned().unwrap_or_else(provisioned));
            vec![Key::Claim(key_of(c)), Key::Volume(volume)]
        });
        s.watch(&*self.volumes, |v: &PersistentVolume| {
            let claim = claim_of(v).map(|r| {
                let (namespace, name) = (r.namespace.clone(), r.name.clone());
                Key::Claim(ObjectKey::new(
                    namespace.unwrap_or_default(),
                    name.unwrap_or_default(),
                ))
            });
            vec![Key::Volume(key_of(v)), claim.unwrap_or(Key::Waiting)]
        });
        s.watch(&*self.classes, |_: &StorageClass| vec![Key::Waiting]);
    }

    async fn reconcile(&self, _: &Ctx, key: &Key) -> Result<Next> {
        match key {
            Key::Claim(key) => {
                if let Some(claim) = self.claims.get(key) {
                    self.claim(&claim).await?;
                }
            }
            Key::Volume(key) => {
                if let Some(volume) = self.volumes.get(key) {
                    self.volume(&volume).await?;
                }
            }
            Key::Waiting => {
                for claim in self
                    .claims
                    .list()
                    .iter()
                    .filter(|c| !c.annotations().contains_key(BOUND))
                {
                    self.claim(claim).await?;
                }
            }
        }
        Ok(Next::Done)
    }
}

impl VolumeBinding {
    async fn claim(&self, claim: &PersistentVolumeClaim) -> Result<()> {
        let named = claim
            .spec
            .as_ref()
            .and_then(|s| s.volume_name.clone())
            .filter(|n| !n.is_empty());
        let was_bound = claim.annotations().contains_key(BOUND);
        let Some(name) = named else {
            if was_bound {
                let note = "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!";
                return self.lost(claim, "ClaimLost", note).await;
            }
            return self.find(claim).await;
        };
        let Some(volume) = self.volumes.get(&ObjectKey::new("", &name)) else {
            if was_bound {
                let note = "Bound claim has lost its PersistentVolume. Data on the volume is lost!";
                return self.lost(claim, "ClaimLost", note).await;
            }
            return self.pending(claim).await;
        };
        if is_for(&volume, claim)
            || (claim_of(&volume).is_none() && (was_bound || suits(&volume, claim)))
        {
            return self.bind(&volume, claim).await;
        }
        if was_bound {
            let note = "Two claims are bound to the same volume, this one is bound incorrectly";
            return self.lost(claim, "ClaimMisbound", note).await;
        }
        let (reason, note) = match claim_of(&volume) {
            Some(_) => (
                "FailedBinding",
                format!("volume {name:?} already bound to a different claim."),
            ),
            None => (
                "VolumeMismatch",
                format!("Cannot bind to requested volume {name:?}: it does not suit the claim"),
            ),
        };
        self.recorder.warning(claim, reason, note);
        self.pending(claim).await
    }

    /// Looks for a volume that nobody has.
    async fn find(&self, claim: &PersistentVolumeClaim) -> Result<()> {
        let class = class_of(claim);
        let class = self.classes.get(&ObjectKey::new("", &class));
        let waits = class
            .as_ref()
            .and_then(|c| c.volume_binding_mode.as_deref())
            == Some("WaitForFirstConsumer");
        let placed = claim.annotations().contains_key(SELECTED_NODE);
        if let Some(volume) = best(claim, &self.volumes.list(), waits) {
            return self.bind(volume, claim).await;
        }
        if has_no_class(claim)
            && let Some(default) = self.default_class()
        {
            let assigned = self.writer.amend(claim, |c| {
                let unset = has_no_class(c);
                c.spec.get_or_insert_default().storage_class_name = Some(default.clone());
                unset
            });
            return assigned.await.map(drop);
        }
        match class.filter(|c| c.provisioner != "kubernetes.io/no-provisioner") {
            _ if waits && !placed => {
                let note = "waiting for first consumer to be created before binding";
                self.recorder.normal(claim, "WaitForFirstConsumer", note);
            }
            Some(class) => {
                if PROVISIONER
                    .iter()
                    .any(|p| claim.annotations().get(*p) != Some(&class.provisioner))
                {
                    let asked = self.writer.amend(claim, |c| {
                        for name in PROVISIONER {
                            c.annotations_mut()
                                .insert(name.into(), class.provisioner.clone());
                        }
                        true
                    });
                    asked.await?;
                    return Ok(()); // it comes by again with this change
                }
                let note = format!(
                    "Waiting for a volume to be created either by the external provisioner {:?} or manually by the system administrator.",
                    class.provisioner
                );
                self.recorder.normal(claim, "ExternalProvisioning", note);
            }
            None => {
                let note =
                    "no persistent volumes available for this claim and no storage class is set";
                self.recorder.normal(claim, "FailedBinding", note);
            }
        }
        self.pending(claim).await
    }

    /// Returns the class for claims that were created before there was a default: the newest
    /// default, then the first by name.
    fn default_class(&self) -> Option<String> {
        let defaults = self.classes.list().into_iter().filter(|c| is_default(c));
        let best = defaults.min_by_key(|c| (Reverse(c.creation_timestamp()), c.name_any()));
        best.map(|class| class.name_any())
    }

    /// Ties both to each other: the volume first, since only one claim can win it.
    async fn bind(&self, volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Result<()> {
        let uid = &claim.metadata.uid;
        let mut volume = volume.clone();
        if claim_of(&volume).is_none_or(|r| r.uid != *uid) {
            let ours = claim_of(&volume).is_none();
            let taken = self.writer.amend(&volume, |v| {
                let free = claim_of(v).is_none() || is_for(v, claim);
                if ours {
                    v.annotations_mut().insert(BY_US.into(), "yes".into());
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
        self.say(&volume, "Bound").await?;
        let name = volume.metadata.name.clone();
        let mut claim = claim.clone();
        let has = claim
            .spec
            .as_ref()
            .and_then(|s| s.volume_name.clone())
            .filter(|n| !n.is_empty());
        if has != name || !claim.annotations().contains_key(BOUND) {
            let tied = self.writer.amend(&claim, |c| {
                c.spec.get_or_insert_default().volume_name.clone_from(&name);
                let notes = c.annotations_mut();
                notes.insert(BOUND.into(), "yes".into());
                if has.is_none() {
                    notes.insert(BY_US.into(), "yes".into());
                }
                true
            });
            claim = tied.await?;
        }
        let spec = volume.spec.as_ref();
        let old = claim.status.clone().unwrap_or_default();
        let status = PersistentVolumeClaimStatus {
            phase: Some("Bound".into()),
            access_modes: spec.and_then(|s| s.access_modes.clone()),
            capacity: old
                .capacity
                .clone()
                .or_else(|| spec.and_then(|s| s.capacity.clone())),
            ..old
        };
        if claim.status.as_ref() != Some(&status) {
            self.writer
                .amend_status(&claim, |c| c.status = Some(status.clone()))
                .await?;
        }
        Ok(())
    }

    /// A volume whose claim is gone is released; what becomes of it then is its provisioner's or its owner's to say.
    async fn volume(&self, volume: &PersistentVolume) -> Result<()> {
        let of = claim_of(volume).filter(|r| r.uid.as_ref().is_some_and(|u| !u.is_empty()));
        let Some(of) = of else {
            return self.say(volume, "Available").await;
        };
        let (namespace, name) = (
            of.namespace.clone().unwrap_or_default(),
            of.name.clone().unwrap_or_default(),
        );
        self.claims.ready().await;
        let same = |c: &PersistentVolumeClaim| c.metadata.uid == of.uid;
        let mut claim = self
            .claims
            .get(&ObjectKey::new(&namespace, &name))
            .filter(|c| same(c));
        if claim.is_none() {
            let now: Option<PersistentVolumeClaim> =
                self.writer.get(Some(&namespace), &name).await?;
            claim = now.filter(same).map(Into::into);
        }
        match claim {
            None => self.say(volume, "Released").await,
            Some(c)
                if c.spec.as_ref().and_then(|s| s.volume_name.as_ref())
                    == volume.metadata.name.as_ref() =>
            {
                self.say(volume, "Bound").await
            }
            Some(_) => Ok(()), // the claim's turn finishes the binding
        }
    }

    async fn say(&self, volume: &PersistentVolume, phase: &str) -> Result<()> {
        if volume.status.as_ref().and_then(|s| s.phase.as_deref()) == Some(phase) {
            return Ok(());
        }
        let said = self.writer.amend_status(volume, |v| {
            v.status.get_or_insert_default().phase = Some(phase.into());
        });
        said.await.map(drop)
    }

    async fn pending(&self, claim: &PersistentVolumeClaim) -> Result<()> {
        self.claim_phase(claim, "Pending").await
    }

    async fn lost(&self, claim: &PersistentVolumeClaim, reason: &str, note: &str) -> Result<()> {
        if phase(claim) != "Lost" {
            self.recorder.warning(claim, reason, note);
        }
        self.claim_phase(claim, "Lost").await
    }

    async fn claim_phase(&self, claim: &PersistentVolumeClaim, to: &str) -> Result<()> {
        if phase(claim) == to {
            return Ok(());
        }
        let said = self.writer.amend_status(claim, |c| {
            c.status = Some(PersistentVolumeClaimStatus {
                phase: Some(to.into()),
                ..Default::default()
            });
        });
        said.await.map(drop)
    }
}
