//! The claims of generic ephemeral volumes. The garbage collector deletes them with their pod.
//!
//! Source: `pkg/controller/volume/ephemeral/controller.go`.

use crate::{
    error::{Error, Result},
    writer::{Writer, subject},
};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimTemplate};
use kube::{ResourceExt, api::ObjectMeta};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{ObjectKey, Objects, Recorder, TrimmedPod, controller_of, key_of, owned_by};
use luthier_macros::async_impl;

#[derive(Debug)]
pub(crate) struct EphemeralVolumeController {
    pub(crate) pods: Objects<TrimmedPod>,
    pub(crate) claims: Objects<PersistentVolumeClaim>,
    pub(crate) writer: Writer,
    pub(crate) recorder: Recorder,
}

/// Returns the name and the template of each ephemeral volume.
fn templates(pod: &TrimmedPod) -> Vec<(&str, &PersistentVolumeClaimTemplate)> {
    let volumes = pod.spec.iter().flat_map(|s| &s.volumes).flatten();
    let all = volumes.filter_map(|v| {
        Some((
            &*v.name,
            v.ephemeral.as_ref()?.volume_claim_template.as_ref()?,
        ))
    });
    all.collect()
}

pub(super) fn claim_key(pod: &TrimmedPod, volume: &str) -> ObjectKey {
    let name = format!("{}-{volume}", pod.name_any());
    ObjectKey::new(pod.namespace().unwrap_or_default(), name)
}

pub(super) fn is_owner(pod: &TrimmedPod, claim: &PersistentVolumeClaim) -> bool {
    controller_of(claim).is_some_and(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref())
}

#[async_impl]
impl ControlLoop for EphemeralVolumeController {
    /// The key of a pod.
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "ephemeral-volume-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.watch(&*self.pods, |pod: &TrimmedPod| {
            Vec::from_iter((!templates(pod).is_empty()).then(|| key_of(pod)))
        });
        // The claim of pod `a` is `a-<volume>`, so the pod's name ends at one of the hyphens.
        let pods = self.pods.clone();
        s.watch(&*self.claims, move |claim: &PersistentVolumeClaim| {
            let ObjectKey { namespace, name } = key_of(claim);
            let keys = name
                .match_indices('-')
                .map(|(at, _)| ObjectKey::new(&namespace, &name[..at]));
            keys.filter(|key| pods.get(key).is_some()).collect()
        });
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next> {
        let Some(pod) = self
            .pods
            .get(key)
            .filter(|p| p.metadata.deletion_timestamp.is_none())
        else {
            return Ok(Next::Done);
        };
        for (volume, template) in templates(&pod) {
            if let Err(error) = self.provide(&pod, volume, template).await {
                let note = format!("ephemeral volume {volume}: {}", error.message());
                self.recorder.warning(&*pod, "FailedBinding", note);
                return Err(error);
            }
        }
        Ok(Next::Done)
    }

    fn on_error(&self, _: &ObjectKey, error: &Error) -> luthier_core::Retry {
        match error.kind() {
            // The deletion of the conflicting claim enqueues the pod.
            crate::ErrorKind::Invalid => luthier_core::Retry::Terminal,
            _ => luthier_core::Retry::Backoff,
        }
    }
}

impl EphemeralVolumeController {
    async fn provide(
        &self,
        pod: &TrimmedPod,
        volume: &str,
        template: &PersistentVolumeClaimTemplate,
    ) -> Result<()> {
        let key = claim_key(pod, volume);
        if let Some(claim) = self.claims.get(&key) {
            let cause = || {
                format!(
                    "PVC {key} was not created for pod {} (pod is not owner)",
                    key_of(pod)
                )
            };
            return if is_owner(pod, &claim) {
                Ok(())
            } else {
                Err(Error::invalid(
                    "provide a volume for",
                    subject(pod),
                    cause(),
                ))
            };
        }
        let given = template.metadata.clone().unwrap_or_default();
        let claim = PersistentVolumeClaim {
            metadata: ObjectMeta {
                name: Some(key.name),
                namespace: Some(key.namespace),
                owner_references: Some(vec![owned_by(pod)]),
                labels: given.labels,
                annotations: given.annotations,
                ..Default::default()
            },
            spec: Some(template.spec.clone()),
            status: None,
        };
        match self
            .writer
            .create_returning_version(&claim, "a pod's ephemeral volume lacks its claim")
            .await
        {
            // If the claim exists, its watch event enqueues the pod.
            Err(e) if !e.has_code(409) && !e.is_namespace_terminating() => Err(e),
            _ => Ok(()),
        }
    }
}
