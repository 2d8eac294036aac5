//! The confirmation, with the API server, that no pod holds a deleted claim.
//!
//! That takes a list of all pods in the namespace. One list serves all the claims that were already
//! deleted when it began, like `LazyLivePodList` in
//! `pkg/controller/volume/pvcprotection/pvc_protection_controller.go`.

use super::ephemeral::{claim_key, is_owner};
use crate::{error::Result, live, pod_status::node};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::{Client, ResourceExt};
use luthier_env::{Env, MonotonicTime, lock};
use luthier_kube::{ObjectKey, Objects, TrimmedPod, key_of};
use std::{collections::BTreeMap, sync::Mutex, time::Duration};

/// The time for which the result of a list is used. No new pod can start with a deleted claim.
const MAX_LIST_AGE: Duration = Duration::from_secs(5);

/// The UIDs of the claims that a recent list found unused, each with the time of that list.
#[derive(Debug, Default)]
pub(crate) struct UnusedClaims(Mutex<BTreeMap<String, MonotonicTime>>);

impl UnusedClaims {
    /// Returns whether no pod on the API server holds `claim`, which is being deleted.
    pub(super) async fn confirm(
        &self,
        env: &Env,
        client: &Client,
        claims: &Objects<PersistentVolumeClaim>,
        claim: &PersistentVolumeClaim,
    ) -> Result<bool> {
        let uid = claim.uid().unwrap_or_default();
        let listed_at = lock(&self.0).remove(&uid);
        if listed_at.is_some_and(|at| env.now() - at < MAX_LIST_AGE) {
            return Ok(true);
        }

        let namespace = claim.namespace().unwrap_or_default();
        let siblings = claims.by_index("namespace", &namespace).into_iter();
        let deleted = siblings.filter(|other| other.metadata.deletion_timestamp.is_some());
        let mut unused = BTreeMap::from_iter(deleted.map(|other| (key_of(&*other), other)));
        let key = key_of(claim);
        unused.remove(&key);

        let is_candidate = |used: &ObjectKey| *used == key || unused.contains_key(used);
        let uses_one = |pod: &TrimmedPod| used(pod).iter().any(is_candidate);
        let users = live::list(client, Some(&namespace), uses_one).await?;
        for pod in &users {
            for key in used(pod) {
                if unused.get(&key).is_some_and(|other| holds(pod, other)) {
                    unused.remove(&key);
                }
            }
        }

        let now = env.now();
        let mut confirmed = lock(&self.0);
        confirmed.retain(|_, at| now - *at < MAX_LIST_AGE);
        confirmed.extend(
            unused
                .values()
                .filter_map(|other| Some((other.uid()?, now))),
        );
        Ok(!users.iter().any(|pod| holds(pod, claim)))
    }
}

/// Returns the keys of the claims that a pod uses. An unscheduled pod uses none yet.
pub(super) fn used(pod: &TrimmedPod) -> Vec<ObjectKey> {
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
pub(super) fn holds(pod: &TrimmedPod, claim: &PersistentVolumeClaim) -> bool {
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
