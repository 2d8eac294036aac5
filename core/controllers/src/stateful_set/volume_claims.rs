//! Creates the PersistentVolumeClaims of a StatefulSet and applies its retention policy.
//!
//! The garbage collector deletes a claim with its owner, so a wrong owner reference loses data.
//! Before a pod is created or deleted its claims are read from the API server, not the cache, and
//! an owner is added only after the set itself was confirmed there.
//!
//! Source: `pkg/controller/statefulset/stateful_pod_control.go`.

use super::{
    plan::ordinals,
    storage::{self, Retention},
};
use crate::{controller_ref::dependents, error::Result, pod_status::phase, writer::Writer};
use k8s_openapi::api::{apps::v1::StatefulSet, core::v1::PersistentVolumeClaim};
use kube::ResourceExt;
use luthier_kube::{Objects, Recorder, TrimmedPod, key_of, version_of};
use std::collections::BTreeMap;

/// The claims of all StatefulSets.
#[derive(Debug)]
pub(super) struct VolumeClaims {
    pub(super) cache: Objects<PersistentVolumeClaim>,
    pub(super) writer: Writer,
    pub(super) recorder: Recorder,
}

impl VolumeClaims {
    /// Applies the retention policy to the cached claims, and recreates those that a pending pod
    /// lacks. A failure for one claim does not block the others.
    pub(super) async fn sync(
        &self,
        set: &StatefulSet,
        pods: &BTreeMap<i32, &TrimmedPod>,
    ) -> Result<()> {
        let mut result = Ok(());
        for (&ordinal, &pod) in pods {
            let needs_claims = phase(pod) == "Pending"
                && pod.metadata.deletion_timestamp.is_none()
                && set.metadata.deletion_timestamp.is_none()
                && ordinals(set).contains(&ordinal);
            for claim in storage::claims(set, ordinal) {
                result = result.and(match self.cache.get(&key_of(&claim)) {
                    Some(cached) => self.retain(set, &cached, ordinal, Some(pod)).await,
                    None if needs_claims => self.create(set, claim, ordinal).await,
                    None => Ok(()),
                });
            }
        }
        // Claims that outlived their pods must also survive a change to Retain.
        for claim in dependents(&self.cache, set) {
            let ordinal = storage::claim_ordinal(set, &claim);
            if let Some(ordinal) = ordinal.filter(|n| !pods.contains_key(n)) {
                result = result.and(self.retain(set, &claim, ordinal, None).await);
            }
        }
        result
    }

    /// Creates the claims for a new pod. Returns `false` if the pod must wait for an old claim to
    /// be deleted: it would lose that volume as soon as it ends.
    pub(super) async fn before_create(&self, set: &StatefulSet, ordinal: i32) -> Result<bool> {
        for claim in storage::claims(set, ordinal) {
            let Some(live) = self.live(&claim).await? else {
                self.create(set, claim, ordinal).await?;
                continue;
            };
            let retention = storage::retention(set, &live, ordinal, None);
            if live.metadata.deletion_timestamp.is_some() || retention == Retention::Stale {
                let note = format!(
                    "Waiting for the old claim {} to be deleted",
                    live.name_any()
                );
                self.recorder.warning(set, "FailedCreate", note);
                return Ok(false);
            }
            self.report_conflict(set, &live, &retention);
            self.retain(set, &live, ordinal, None).await?;
        }
        Ok(true)
    }

    /// Makes sure that deleting `pod` deletes its claims if and only if the policy requires it.
    pub(super) async fn before_delete(
        &self,
        set: &StatefulSet,
        ordinal: i32,
        pod: &TrimmedPod,
    ) -> Result<()> {
        for claim in storage::claims(set, ordinal) {
            if let Some(live) = self.live(&claim).await? {
                self.report_conflict(
                    set,
                    &live,
                    &storage::retention(set, &live, ordinal, Some(pod)),
                );
                self.retain(set, &live, ordinal, Some(pod)).await?;
            }
        }
        Ok(())
    }

    async fn live(&self, claim: &PersistentVolumeClaim) -> Result<Option<PersistentVolumeClaim>> {
        self.writer
            .get(claim.namespace().as_deref(), &claim.name_any())
            .await
    }

    async fn create(
        &self,
        set: &StatefulSet,
        mut claim: PersistentVolumeClaim,
        ordinal: i32,
    ) -> Result<()> {
        self.writer.confirm(set).await?;
        if let Retention::Update(owners) = storage::retention(set, &claim, ordinal, None) {
            claim.metadata.owner_references = Some(owners);
        }
        let name = claim.name_any();
        match self
            .writer
            .create_returning_version(&claim, "a pod of the set lacks its claim")
            .await
        {
            Ok(_) => {
                self.recorder
                    .normal(set, "SuccessfulCreate", format!("Created claim: {name}"));
            }
            Err(e) if e.has_code(409) || e.is_namespace_terminating() => {}
            Err(e) => {
                let note = format!("Error creating claim {name}: {}", e.message());
                self.recorder.warning(set, "FailedCreate", note);
                return Err(e);
            }
        }
        Ok(())
    }

    async fn retain(
        &self,
        set: &StatefulSet,
        claim: &PersistentVolumeClaim,
        ordinal: i32,
        pod: Option<&TrimmedPod>,
    ) -> Result<()> {
        let Retention::Update(owners) = storage::retention(set, claim, ordinal, pod) else {
            return Ok(());
        };
        if set.metadata.deletion_timestamp.is_none() {
            self.writer.confirm(set).await?;
        }
        let new_owner = pod.filter(|p| {
            owners
                .iter()
                .any(|o| Some(&o.uid) == p.metadata.uid.as_ref())
        });
        // If the pod is already gone, its claims stay as the policy at that time left them.
        if let Some(pod) = new_owner
            && self.writer.get_live(pod).await?.is_none()
        {
            return Ok(());
        }
        let update = |live: &mut PersistentVolumeClaim| {
            let current = live.owner_references() == claim.owner_references();
            live.metadata.owner_references = Some(owners.clone());
            current
        };
        match self
            .writer
            .update(
                claim,
                "its owners do not match the retention policy",
                update,
            )
            .await
        {
            Ok(written) => self.cache.observed(version_of(&written)).await,
            Err(e) if e.has_code(404) => {}
            Err(e) => return Err(e),
        }
        Ok(())
    }

    fn report_conflict(
        &self,
        set: &StatefulSet,
        claim: &PersistentVolumeClaim,
        retention: &Retention,
    ) {
        if *retention == Retention::Conflict {
            let note = format!(
                "PersistentVolumeClaim {} has another controller, so the retention policy is ignored for it",
                claim.name_any()
            );
            self.recorder.warning(set, "ConflictingController", note);
        }
    }
}
