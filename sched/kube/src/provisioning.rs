//! What must be true of a pod's claims before the pod is bound.

use crate::{
    scheduling::caches::Caches,
    storage::{SELECTED_NODE, claim},
};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use kube::{
    Api, Client, ResourceExt,
    api::{Patch, PatchParams, PostParams},
};
use luthier_core::Delta;
use luthier_env::Env;
use luthier_kube::{ObjectKey, Objects};
use luthier_sched::{ClaimBinding, ClaimRef};
use serde_json::json;
use std::time::Duration;

/// Carries out what was decided for a pod's claims, and waits for whoever gives them their volumes.
///
/// # Errors
/// When a volume went to another claim meanwhile, none could be made, or it takes longer than `patience`.
pub(crate) async fn provision(
    env: &Env,
    client: &Client,
    Caches {
        claims, volumes, ..
    }: &Caches,
    provisions: &[ClaimBinding],
    patience: Duration,
) -> Result<(), String> {
    for provision in provisions {
        let done = match provision {
            ClaimBinding::Bind { claim, volume } => give(client, volumes, claim, volume).await,
            ClaimBinding::Make { claim, node } => ask(client, claim, node).await,
            _ => continue,
        };
        done.map_err(|e| format!("binding volumes: {e}"))?;
    }
    for provision in provisions {
        let (of, node) = match provision {
            ClaimBinding::Bind { claim, .. } => (claim, None),
            ClaimBinding::Make { claim, node } => (claim, Some(&**node)),
            _ => continue,
        };
        let met = env.timeout(patience, met(claims, of, node)).await;
        met.map_err(|_| format!("binding volumes: {} has none after {patience:?}", of.name))??;
    }
    Ok(())
}

/// Writes the claim into its volume; a control loop does the rest.
async fn give(
    client: &Client,
    volumes: &Objects<PersistentVolume>,
    claim: &ClaimRef,
    volume: &str,
) -> Result<(), String> {
    let known = volumes.get(&ObjectKey::new("", volume));
    let known = known.ok_or_else(|| format!("persistentvolume \"{volume}\" is gone"))?;
    let mut new = (*known).clone();
    let spec = new.spec.get_or_insert_default();
    let name = |of: &ObjectReference| (of.namespace.clone(), of.name.clone());
    let ours = (
        Some(claim.namespace.to_string()),
        Some(claim.name.to_string()),
    );
    if spec.claim_ref.as_ref().is_some_and(|of| name(of) != ours) {
        return Err(format!(
            "persistentvolume \"{volume}\" belongs to another claim"
        ));
    }
    let promised = spec.claim_ref.is_some();
    spec.claim_ref = Some(ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("PersistentVolumeClaim".into()),
        namespace: ours.0,
        name: ours.1,
        uid: Some(claim.uid.to_string()),
        ..ObjectReference::default()
    });
    if !promised {
        let by = "pv.kubernetes.io/bound-by-controller";
        new.annotations_mut().insert(by.into(), "yes".into());
    }
    // It carries the version that was decided on: whoever was faster wins
    let volumes = Api::<PersistentVolume>::all(client.clone());
    let written = volumes.replace(volume, &PostParams::default(), &new).await;
    written.map(drop).map_err(|e| e.to_string())
}

/// Names the node that a new volume must be near.
async fn ask(client: &Client, claim: &ClaimRef, node: &str) -> Result<(), String> {
    let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &claim.namespace);
    let uid = &*claim.uid;
    let patch = Patch::Merge(json!({
        "metadata": { "uid": uid, "annotations": { SELECTED_NODE: node } },
    }));
    let params = PatchParams::default();
    let written = claims.patch(&claim.name, &params, &patch).await;
    written.map(drop).map_err(|e| e.to_string())
}

/// Waits until a claim has its volume. `node`: for which one is being made.
async fn met(
    claims: &Objects<PersistentVolumeClaim>,
    of: &ClaimRef,
    node: Option<&str>,
) -> Result<(), String> {
    let mut changes = claims.subscribe_index("namespace", &of.namespace);
    let mut asked = false;
    while let Some(change) = changes.next().await {
        let now = match change {
            Delta::Upsert { new, .. } => claim(&new),
            Delta::Delete(old) if of.refers_to(&claim(&old)) => {
                return Err(format!("persistentvolumeclaim \"{}\" is gone", of.name));
            }
            _ => continue,
        };
        if !of.refers_to(&now) {
            continue;
        }
        if now.bound && now.volume.is_some() {
            return Ok(());
        }
        // Who could not make one takes the node away again
        asked |= now.node.is_some();
        if asked && now.node.as_deref() != node {
            return Err(format!("provisioning failed for PVC \"{}\"", of.name));
        }
    }
    Err("the cluster's claims are no longer watched".into())
}
