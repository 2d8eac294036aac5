//! Binds or provisions a pod's PersistentVolumeClaims before the pod is bound (PreBind).
//!
//! Source: `pkg/scheduler/framework/plugins/volumebinding/binder.go`.

use crate::{
    informer_caches::InformerCaches,
    node::node_info,
    storage::{SELECTED_NODE, claim, volume},
};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use kube::{
    Api, Client, ResourceExt,
    api::{Patch, PatchParams, PostParams},
};
use luthier_core::Delta;
use luthier_env::Env;
use luthier_kube::{ObjectKey, Objects, version_of};
use luthier_sched::{ClaimBinding, ClaimRef};
use serde_json::json;
use std::time::Duration;

/// Starts binding or provisioning each claim, and waits until all are bound.
///
/// # Errors
/// If another claim took a volume, provisioning failed or made a volume that the node cannot reach,
/// or a claim is still unbound after `timeout`.
pub(crate) async fn provision(
    env: &Env,
    client: &Client,
    caches: &InformerCaches,
    provisions: &[ClaimBinding],
    timeout: Duration,
) -> Result<(), String> {
    let failed = |cause: String| format!("binding volumes: {cause}");
    let mut started = vec![];
    for provision in provisions {
        match provision {
            ClaimBinding::Bind { claim, volume } => {
                let written = set_claim_ref(client, &caches.volumes, claim, volume);
                written.await.map_err(failed)?;
                started.push((claim, None));
            }
            ClaimBinding::Make { claim, node } => {
                let selected = set_selected_node(client, claim, node);
                started.push((claim, Some(selected.await.map_err(failed)?)));
            }
            _ => {}
        }
    }

    for (target, selection) in started {
        let bound = wait_until_bound(&caches.claims, target, selection);
        let late = |_| failed(format!("{} is not bound after {timeout:?}", target.name));
        let volume = env.timeout(timeout, bound).await.map_err(late)??;
        if let Some(selection) = selection {
            let checked = check_affinity(client, caches, &volume, selection.node);
            checked.await.map_err(failed)?;
        }
    }
    Ok(())
}

/// The node that was selected for a claim, and the claim's resourceVersion after that write.
#[derive(Clone, Copy)]
struct Selection<'a> {
    node: &'a str,
    version: u64,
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
async fn set_selected_node<'a>(
    client: &Client,
    claim: &ClaimRef,
    node: &'a str,
) -> Result<Selection<'a>, String> {
    let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &claim.namespace);
    let uid = &*claim.uid;
    let patch = Patch::Merge(json!({
        "metadata": { "uid": uid, "annotations": { SELECTED_NODE: node } },
    }));
    let params = PatchParams::default();
    let written = claims.patch(&claim.name, &params, &patch).await;
    let version = version_of(&written.map_err(|e| e.to_string())?);
    Ok(Selection { node, version })
}

/// Waits until a claim is bound, and returns the name of its volume.
async fn wait_until_bound(
    claims: &Objects<PersistentVolumeClaim>,
    target: &ClaimRef,
    selection: Option<Selection<'_>>,
) -> Result<String, String> {
    let mut changes = claims.subscribe_index("namespace", &target.namespace);
    while let Some(change) = changes.next().await {
        let (current, version) = match change {
            Delta::Upsert { new, .. } => (claim(&new), version_of(&*new)),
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
        if let Some(name) = current.volume.as_deref().filter(|_| current.bound) {
            return Ok(name.to_owned());
        }
        // A provisioner signals failure by removing the selected node. It can be so quick that the
        // cache never shows the selection.
        if selection
            .is_some_and(|s| version >= s.version && current.node.as_deref() != Some(s.node))
        {
            return Err(format!("provisioning failed for PVC \"{}\"", target.name));
        }
    }
    Err("the watch of PersistentVolumeClaims has ended".into())
}

/// Checks that a node can reach a volume that was provisioned for it. A driver may prefer another
/// zone, and the pod then has to be scheduled again.
///
/// Source: `checkBindings` in `pkg/scheduler/framework/plugins/volumebinding/binder.go`.
async fn check_affinity(
    client: &Client,
    caches: &InformerCaches,
    name: &str,
    node: &str,
) -> Result<(), String> {
    let provisioned = match caches.volumes.get(&ObjectKey::new("", name)) {
        Some(cached) => volume(&cached),
        None => {
            let volumes = Api::<PersistentVolume>::all(client.clone());
            volume(&volumes.get(name).await.map_err(|e| e.to_string())?)
        }
    };
    let Some(affinity) = provisioned.nodes else {
        return Ok(());
    };

    let cached = caches.nodes.get(&ObjectKey::new("", node));
    let cached = cached.ok_or_else(|| format!("node \"{node}\" was deleted"))?;
    if affinity.matches(&node_info(&cached)) {
        return Ok(());
    }
    Err(format!(
        "pv \"{name}\" node affinity doesn't match node \"{node}\""
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use luthier_core::MemoryCache;
    use std::sync::Arc;

    /// Waits for a claim without a selected node, after node `a` was selected at version 5.
    fn wait_at(cached_version: &str) -> Option<Result<String, String>> {
        let metadata = json!({ "namespace": "ns", "name": "c", "uid": "1", "resourceVersion": cached_version });
        let cached: PersistentVolumeClaim =
            serde_json::from_value(json!({ "metadata": metadata })).unwrap();
        let target = ClaimRef::to(&claim(&cached));

        let cache = MemoryCache::<ObjectKey, PersistentVolumeClaim>::synced()
            .with_index("namespace", |c| Vec::from_iter(c.namespace()));
        cache.put(ObjectKey::new("ns", "c"), cached);
        let claims: Objects<PersistentVolumeClaim> = Arc::new(cache);
        let selection = Selection {
            node: "a",
            version: 5,
        };
        wait_until_bound(&claims, &target, Some(selection)).now_or_never()
    }

    #[test]
    fn selected_node_that_is_removed_before_the_cache_shows_it_fails_the_binding() {
        assert_eq!(wait_at("4"), None);
        let error = wait_at("6").unwrap().unwrap_err();
        assert!(error.contains("provisioning failed"), "{error}");
    }
}
