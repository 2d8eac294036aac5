//! The Node's annotations, topology labels and `volumesInUse`, and the CSINode.
//!
//! Sources: Kubernetes' pkg/volume/csi/nodeinfomanager and pkg/kubelet/kubelet_node_status.go.

use crate::{
    api::{Map, NodeInfo},
    error::{Error, Result},
    host::{BACKOFF, Host},
};
use futures::StreamExt;
use k8s_openapi::{
    api::{
        core::v1::Node,
        storage::v1::{CSINode, CSINodeDriver, VolumeNodeResources},
    },
    apimachinery::pkg::apis::meta::v1::OwnerReference,
};
use kube::{
    Api, ResourceExt,
    api::{Patch, PatchParams, PostParams},
};
use luthier_env::{Impact, lock, select};
use luthier_kube::{ObjectKey, Objects};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Asks the attach/detach controller to attach the volumes of the node's pods. From then on it
/// relies on `volumesInUse`, so a new Node gets that first.
const MANAGED_ANNOTATION: &str = "volumes.kubernetes.io/controller-managed-attach-detach";
/// The node's ID with each driver, as JSON.
const NODE_ID_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";
/// The attempts at a write that conflicts with those of others.
const MAX_ATTEMPTS: usize = 5;

/// See [`Registry::infos`](crate::driver::Registry::infos).
type Infos = BTreeMap<String, Option<NodeInfo>>;

/// Keeps the Node and the CSINode current, also after the Node was registered anew.
pub(crate) async fn maintain(host: &Host, nodes: Objects<Node>) {
    let key = ObjectKey::new("", &*host.node_name);
    let check = host
        .env
        .check("csi-node", &*host.node_name, Impact::Advisory);
    let mut deltas = nodes.subscribe();
    let mut described = None;
    let mut retries = 0;
    loop {
        let done = match nodes.get(&key) {
            Some(node) => Box::pin(reconcile(host, &node, &mut described)).await,
            None => Ok(()),
        };
        match &done {
            Ok(()) => {
                check.passed();
                retries = 0;
            }
            Err(e) => check.failed(e),
        }

        select! {
            Some(_) = deltas.next() => {}
            () = host.shared.node_outdated.notified() => {}
            () = host.env.sleep(BACKOFF.nth(retries)), if done.is_err() => retries += 1,
        }
    }
}

/// `described` has the Node's UID and the registry's generation at the last write of the CSINode.
async fn reconcile(
    host: &Host,
    node: &Node,
    described: &mut Option<(Option<String>, u64)>,
) -> Result<()> {
    let attached = BTreeSet::from_iter(attached_volumes(node).cloned());
    let before = std::mem::replace(&mut *lock(&host.shared.attached), attached.clone());
    if before != attached {
        // The controller detaches a volume in use by force if the node seems dead.
        host.volumes.note_detached(&before, &attached);
        host.shared.attached_changed.notify_waiters();
    }

    let mut reported = Ok(());
    if in_use_change(host, node, |_| false).is_some() {
        reported = report_in_use(host).await.map(drop);
    }

    let current = Some((node.uid(), lock(&host.shared.registry).generation));
    let is_outdated = metadata_change(node, &lock(&host.shared.registry).infos).is_some();
    if is_outdated || *described != current {
        describe_drivers(host).await?;
        *described = current;
    }
    reported
}

pub(crate) fn attached_volumes(node: &Node) -> impl Iterator<Item = &String> {
    let attached = node
        .status
        .iter()
        .flat_map(|s| s.volumes_attached.iter().flatten());
    attached.map(|volume| &volume.name)
}

/// Brings `volumesInUse` up to date, and returns a Node that is no older than that write.
pub(crate) async fn report_in_use(host: &Host) -> Result<Node> {
    await_settings(host).await?;
    let damaged = host.still_damaged().await?;
    let must_keep = |name: &str| damaged.may_concern(name);

    let _turn = host.shared.node_writes.lock().await;
    update_node(host, &|node| in_use_change(host, node, must_keep)).await
}

/// Waits for the CSIDrivers that [`in_use_change`] reads from the cache.
async fn await_settings(host: &Host) -> Result<()> {
    for driver in host.volumes.drivers_in_doubt() {
        host.settings(&driver).await?;
    }
    Ok(())
}

/// Returns the patch of `volumesInUse`, if it needs one. It removes no name that `must_keep` accepts.
fn in_use_change(host: &Host, node: &Node, must_keep: impl Fn(&str) -> bool) -> Option<Value> {
    let reported = node
        .status
        .iter()
        .flat_map(|s| s.volumes_in_use.iter().flatten());
    let listed = reported.clone().chain(attached_volumes(node)).collect();

    // A new Node lists nothing, whatever is attached to its machine.
    let mut attaching = host.volumes.drivers_in_doubt();
    attaching.retain(|driver| {
        let settings = host.cached_settings(driver);
        settings.is_none_or(|settings| settings.attach_required != Some(false))
    });

    let mut in_use = host.volumes.in_use(&listed, &attaching);
    in_use.extend(reported.clone().filter(|name| must_keep(name)).cloned());
    if reported.eq(&in_use) {
        return None;
    }
    let in_use = Some(in_use).filter(|all| !all.is_empty());
    Some(json!({"status": {"volumesInUse": in_use}}))
}

/// Fails if a driver's topology contradicts the Node's labels.
pub(crate) async fn check_topology(host: &Host, info: &NodeInfo) -> Result<()> {
    let node = read_node(host).await?;
    for (key, wanted) in info.labels() {
        if let Some(found) = node.labels().get(key).filter(|found| *found != wanted) {
            return Err(Error::Topology {
                key: key.clone(),
                wanted: wanted.clone(),
                found: found.clone(),
            });
        }
    }
    Ok(())
}

/// Writes the registered drivers to the Node and then to the CSINode, whose readers expect the
/// labels that it names.
pub(crate) async fn describe_drivers(host: &Host) -> Result<()> {
    await_settings(host).await?;
    let _turn = host.shared.node_writes.lock().await;
    let infos = lock(&host.shared.registry).infos.clone();

    let is_new = |node: &Node| !node.annotations().contains_key(MANAGED_ANNOTATION);
    let next_change = |node: &Node| {
        let first = in_use_change(host, node, |_| true).filter(|_| is_new(node));
        first.or_else(|| metadata_change(node, &infos))
    };
    let mut node = update_node(host, &next_change).await?;
    if is_new(&node) {
        node = update_node(host, &next_change).await?;
    }
    write_csi_node(host, &node, &infos).await?;

    let is_removed = |name: &String| infos.get(name) == Some(&None);
    let mut registry = lock(&host.shared.registry);
    registry
        .infos
        .retain(|name, info| info.is_some() || !is_removed(name));
    Ok(())
}

/// The labels of a driver that has left stay, since volumes on this node may still select them.
fn metadata_change(node: &Node, infos: &Infos) -> Option<Value> {
    let annotations = node.annotations();
    let stored = annotations.get(NODE_ID_ANNOTATION);
    let stored: Map = stored
        .and_then(|ids| serde_json::from_str(ids).ok())
        .unwrap_or_default();

    let mut ids = stored.clone();
    let mut labels = BTreeMap::new();
    for (name, info) in infos {
        let Some(info) = info else {
            ids.remove(name);
            continue;
        };
        ids.insert(name.clone(), info.node_id.clone());
        labels.extend(
            info.labels()
                .filter(|(key, _)| !node.labels().contains_key(*key)),
        );
    }
    if ids == stored && labels.is_empty() && annotations.contains_key(MANAGED_ANNOTATION) {
        return None;
    }

    let ids = (!ids.is_empty()).then(|| json!(ids).to_string());
    let annotations = json!({MANAGED_ANNOTATION: "true", NODE_ID_ANNOTATION: ids});
    Some(json!({"metadata": {"annotations": annotations, "labels": labels}}))
}

async fn read_node(host: &Host) -> Result<Node> {
    let nodes = Api::<Node>::all(host.client.clone());
    host.api("read the Node", nodes.get(&host.node_name)).await
}

/// Applies the merge patch that `change` returns for the newest Node, if any.
async fn update_node(
    host: &Host,
    change: &(dyn Fn(&Node) -> Option<Value> + Sync),
) -> Result<Node> {
    let nodes = Api::<Node>::all(host.client.clone());
    let name = &host.node_name;
    let params = PatchParams::default();
    let mut attempts = 1;
    loop {
        let node = read_node(host).await?;
        let Some(mut patch) = change(&node) else {
            return Ok(node);
        };
        patch["metadata"]["resourceVersion"] = json!(node.metadata.resource_version);

        let is_status = patch.get("status").is_some();
        let patch = Patch::Merge(patch);
        let written = if is_status {
            let request = nodes.patch_status(name, &params, &patch);
            host.api("update the Node's volumesInUse", request).await
        } else {
            host.api("update the Node", nodes.patch(name, &params, &patch))
                .await
        };
        match written {
            Err(e) if e.is_conflict() && attempts < MAX_ATTEMPTS => attempts += 1,
            other => return other,
        }
    }
}

async fn write_csi_node(host: &Host, node: &Node, infos: &Infos) -> Result<()> {
    let api = Api::<CSINode>::all(host.client.clone());
    let name = &host.node_name;
    let params = PostParams::default();
    let owners = vec![OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: name.clone(),
        uid: node.uid().unwrap_or_default(),
        ..OwnerReference::default()
    }];

    let Some(mut stored) = host.api("read the CSINode", api.get_opt(name)).await? else {
        let mut new = CSINode::default();
        new.metadata.name = Some(name.clone());
        new.metadata.owner_references = Some(owners);
        new.spec.drivers = merge_drivers(&[], infos);
        return host
            .api("create the CSINode", api.create(&params, &new))
            .await
            .map(drop);
    };

    // The entries that an earlier Node of this name has left may be of another machine.
    let is_own = stored
        .owner_references()
        .iter()
        .any(|o| o.uid == owners[0].uid);
    let inherited = if is_own {
        &stored.spec.drivers[..]
    } else {
        &[]
    };
    let wanted = merge_drivers(inherited, infos);

    // The ID and the topology keys of an entry cannot change, so such an entry is removed first.
    let mut kept = stored.spec.drivers.clone();
    kept.retain(|old| !wanted.iter().any(|new| conflicts(old, new)));
    let first = Some(kept).filter(|kept| *kept != stored.spec.drivers);
    for drivers in first.into_iter().chain([wanted]) {
        if drivers != stored.spec.drivers || !is_own {
            stored.spec.drivers = drivers;
            stored.metadata.owner_references = Some(owners.clone());
            let request = api.replace(name, &params, &stored);
            stored = host.api("update the CSINode", request).await?;
        }
    }
    Ok(())
}

fn conflicts(old: &CSINodeDriver, new: &CSINodeDriver) -> bool {
    old.name == new.name && (old.node_id != new.node_id || old.topology_keys != new.topology_keys)
}

fn merge_drivers(stored: &[CSINodeDriver], infos: &Infos) -> Vec<CSINodeDriver> {
    let mut drivers = stored.to_vec();
    drivers.retain(|driver| !infos.contains_key(&driver.name));
    for (name, info) in infos {
        let Some(info) = info else {
            continue;
        };
        let keys = Vec::from_iter(info.labels().map(|(key, _)| key.clone()));
        let count = Some(i32::try_from(info.max_volumes).unwrap_or(i32::MAX));
        drivers.push(CSINodeDriver {
            name: name.clone(),
            node_id: info.node_id.clone(),
            topology_keys: Some(keys).filter(|keys| !keys.is_empty()),
            allocatable: (info.max_volumes > 0).then_some(VolumeNodeResources { count }),
        });
    }
    drivers.sort_by(|a, b| a.name.cmp(&b.name));
    drivers
}
