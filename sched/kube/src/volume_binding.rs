//! Binds or provisions a pod's PersistentVolumeClaims before the pod is bound (PreBind).

use crate::{
    informer_caches::InformerCaches,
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

/// Starts binding or provisioning each claim, and waits until all are bound.
///
/// # Errors
/// If another claim took a volume, provisioning failed, or a claim is still unbound after
/// `timeout`.
pub(crate) async fn provision(
    env: &Env,
    client: &Client,
    InformerCaches {
        claims, volumes, ..
    }: &InformerCaches,
    provisions: &[ClaimBinding],
    timeout: Duration,
) -> Result<(), String> {
    for provision in provisions {
        let done = match provision {
            ClaimBinding::Bind { claim, volume } => {
                set_claim_ref(client, volumes, claim, volume).await
            }
            ClaimBinding::Make { claim, node } => set_selected_node(client, claim, node).await,
            _ => continue,
        };
        done.map_err(|e| format!("binding volumes: {e}"))?;
    }
    for provision in provisions {
        let (target, node) = match provision {
            ClaimBinding::Bind { claim, .. } => (claim, None),
            ClaimBinding::Make { claim, node } => (claim, Some(&**node)),
            _ => continue,
        };
        let bound = env
            .timeout(timeout, wait_until_bound(claims, target, node))
            .await;
        bound.map_err(|_| {
            format!(
                "binding volumes: {} is not bound after {timeout:?}",
                target.name
            )
        })??;
    }
    Ok(())
}

/// Sets the volume's `claimRef`. The PersistentVolume controller completes the binding.
async fn set_claim_ref(
    client: &Client,
    volumes: &Objects<PersistentVolume>,
    claim: &ClaimRef,
    volume: &str,
) -> Result<(), String> {
    let cached = volumes.get(&ObjectKey::new("", volume));
    let cached = cached.ok_or_else(|| format!("persistentvolume \"{volume}\" was deleted"))?;
    let mut new = (*cached).clone();
    let spec = new.spec.get_or_insert_default();
    let name = |r: &ObjectReference| (r.namespace.clone(), r.name.clone());
    let ours = (
        Some(claim.namespace.to_string()),
        Some(claim.name.to_string()),
    );
    if spec.claim_ref.as_ref().is_some_and(|r| name(r) != ours) {
        return Err(format!(
            "persistentvolume \"{volume}\" belongs to another claim"
        ));
    }
    let prebound = spec.claim_ref.is_some();
    spec.claim_ref = Some(ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("PersistentVolumeClaim".into()),
        namespace: ours.0,
        name: ours.1,
        uid: Some(claim.uid.to_string()),
        ..ObjectReference::default()
    });
    if !prebound {
        let by = "pv.kubernetes.io/bound-by-controller";
        new.annotations_mut().insert(by.into(), "yes".into());
    }
    // The update has the cached resourceVersion, so it fails if another writer was first.
    let volumes = Api::<PersistentVolume>::all(client.clone());
    let written = volumes.replace(volume, &PostParams::default(), &new).await;
    written.map(drop).map_err(|e| e.to_string())
}

/// Sets the claim's selected-node annotation, which triggers provisioning.
async fn set_selected_node(client: &Client, claim: &ClaimRef, node: &str) -> Result<(), String> {
    let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &claim.namespace);
    let uid = &*claim.uid;
    let patch = Patch::Merge(json!({
        "metadata": { "uid": uid, "annotations": { SELECTED_NODE: node } },
    }));
    let params = PatchParams::default();
    let written = claims.patch(&claim.name, &params, &patch).await;
    written.map(drop).map_err(|e| e.to_string())
}

/// Waits until a claim is bound. `node` is the selected node if a volume is being provisioned.
async fn wait_until_bound(
    claims: &Objects<PersistentVolumeClaim>,
    target: &ClaimRef,
    node: Option<&str>,
) -> Result<(), String> {
    let mut changes = claims.subscribe_index("namespace", &target.namespace);
    let mut node_selected = false;
    while let Some(change) = changes.next().await {
        let current = match change {
            Delta::Upsert { new, .. } => claim(&new),
            Delta::Delete(old) if target.refers_to(&claim(&old)) => {
                return Err(format!(
                    "persistentvolumeclaim \"{}\" was deleted",
                    target.name
                ));
            }
            _ => continue,
        };
        if !target.refers_to(&current) {
            continue;
        }
        if current.bound && current.volume.is_some() {
            return Ok(());
        }
        // A provisioner signals failure by removing the selected node.
        node_selected |= current.node.is_some();
        if node_selected && current.node.as_deref() != node {
            return Err(format!("provisioning failed for PVC \"{}\"", target.name));
        }
    }
    Err("the watch of PersistentVolumeClaims has ended".into())
}
