//! The guard that keeps a copied or restored cluster away from the disks of its original.
//!
//! Its CSI volumes and snapshots get the [label](luthier_apimachinery::inherited) before the API
//! starts, so that no driver comes first and no webhook can object.

use super::store::failed;
use crate::{DataDir, Defaults, Error, ErrorKind, data_dir::node_name, terms::QUOTA_BYTES};
use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::jiff::Timestamp;
use luthier_apimachinery::{
    inherited::{Hold, LABEL, SNAPSHOT_APIS},
    local_path,
};
use luthier_directory::{Place, Rival};
use luthier_env::message;
use luthier_object::tree::Tree;
use luthier_store::{KeyRange, KeyValue, RangeRequest, Store, StoreExt};
use std::collections::BTreeSet;

const NAMESPACES: (&str, &str) = ("core", "namespaces");
const NODES: (&str, &str) = ("core", "nodes");
const VOLUMES: (&str, &str) = ("core", "persistentvolumes");
const CLAIMS: (&str, &str) = ("core", "persistentvolumeclaims");
const CLASSES: (&str, &str) = ("storage.k8s.io", "storageclasses");
const LOCAL_PROVISIONERS: [&str; 2] = [local_path::PROVISIONER, "kubernetes.io/no-provisioner"];
const MAX_PARALLEL_WRITES: usize = 64;

struct StoredObject {
    plural: &'static str,
    stored: KeyValue,
    tree: Tree,
}

impl StoredObject {
    fn text(&self, path: &[&str]) -> String {
        self.tree.text(self.tree.root(), path).into_owned()
    }

    /// Returns the second of its creation since the Unix epoch.
    fn created(&self) -> u64 {
        let created = self
            .text(&["metadata", "creationTimestamp"])
            .parse::<Timestamp>();
        created.map_or(0, |time| time.as_second().unsigned_abs())
    }

    fn hold(&self) -> Option<Hold> {
        let value = self.tree.path(&["metadata", "labels", LABEL])?;
        Some(Hold::of(&self.tree.str(value)?))
    }
}

/// Labels the CSI volumes and snapshots of a store that was just copied or restored. `is_shared` is
/// whether other servers use the store, which is then no copy.
pub(crate) async fn protect(
    store: &dyn Store,
    data: &DataDir,
    is_shared: bool,
) -> Result<(), Error> {
    let rival = data.rival()?;
    let birth = data.unverified_birth()?;
    if rival.is_none() && birth.is_none() {
        return Ok(());
    }

    let mut is_inherited = false;
    if !is_shared {
        let hold = match rival {
            None | Some(Rival::Unlikely) => Hold::Deletion,
            // The recoveries of those releases bring their pods back without a further command.
            Some(Rival::Possible) if Defaults::of(data.path())? < Defaults::V0_1_2 => {
                Hold::Deletion
            }
            Some(Rival::Possible | Rival::Likely) => Hold::Everything,
        };
        let mut inherited = list(store).await?;
        if let (None, Some(birth)) = (rival, birth) {
            is_inherited = has_run_on_another_machine(store, data).await?;
            if !is_inherited {
                // An object that is older than its directory was created in another.
                let namespaces = read(store, NAMESPACES).await?;
                is_inherited = namespaces.iter().any(|it| it.created() < birth.as_secs());
                inherited.retain(|object| is_inherited && object.created() <= birth.as_secs());
            }
        }
        hold_all(store, inherited, hold).await?;
    }

    if let Err(error) = data.forget_rival(is_inherited) {
        warn!("the next start will take all CSI volumes for inherited ones: {error}");
    }
    Ok(())
}

/// Returns whether the directory's own Node describes another machine than this one.
async fn has_run_on_another_machine(store: &dyn Store, data: &DataDir) -> Result<bool, Error> {
    let name = node_name::name_in(data.path());
    let nodes = read(store, NODES).await?;
    let Some(own) = nodes
        .iter()
        .find(|node| node.text(&["metadata", "name"]) == name)
    else {
        return Ok(false);
    };

    let id = own.text(&["status", "nodeInfo", "machineID"]);
    let uuid = own.text(&["status", "nodeInfo", "systemUUID"]);
    Ok(Place::is_other_machine(&id, &uuid))
}

async fn hold_all(
    store: &dyn Store,
    mut inherited: Vec<StoredObject>,
    hold: Hold,
) -> Result<(), Error> {
    let plurals = BTreeSet::from_iter(inherited.iter().map(|object| object.plural));
    let plurals = Vec::from_iter(plurals).join(",");
    inherited.retain(|object| object.hold() < Some(hold));
    if inherited.is_empty() {
        return Ok(());
    }

    let labelled = label_despite_alarm(store, inherited, hold).await;
    labelled.map_err(unprotected)?;

    let effect = match hold {
        Hold::Deletion => {
            "this server may be a copy, so it deletes none of the CSI volumes and snapshots that it \
             came with. Its pods do use them: if its original still runs, stop one of the two"
        }
        Hold::Everything => {
            "this server was copied or restored, so it neither uses nor deletes the CSI volumes and \
             snapshots of its original"
        }
    };
    warn!(
        "{effect}. Once the original is gone for good, run `kubectl label {plurals} --all -A {LABEL}-`"
    );
    Ok(())
}

fn unprotected(error: luthier_store::Error) -> Error {
    if *error.kind() != luthier_store::ErrorKind::NoSpace {
        return failed(ErrorKind::Store, "write")(error);
    }
    let text = message!(
        "this server may be a copy, and has no room for the labels that protect the CSI volumes \
         of its original ({error}): if the disk is full, free some space. Otherwise start with a \
         larger {QUOTA_BYTES}, disarm the store's alarm and restart"
    );
    Error::message(ErrorKind::Store, text)
}

/// Returns the objects through which a CSI driver can reach data that the original has too.
async fn list(store: &dyn Store) -> Result<Vec<StoredObject>, Error> {
    let mut found = read(store, VOLUMES).await?;
    found.retain(|volume| volume.tree.path(&["spec", "csi"]).is_some());

    let mut classes = read(store, CLASSES).await?;
    classes.retain(|class| !LOCAL_PROVISIONERS.contains(&&*class.text(&["provisioner"])));
    let classes = BTreeSet::from_iter(classes.iter().map(|it| it.text(&["metadata", "name"])));
    if !classes.is_empty() {
        // A claim without a class gets the default one as soon as there is one.
        let mut claims = read(store, CLAIMS).await?;
        claims.retain(|claim| {
            let class = claim.text(&["spec", "storageClassName"]);
            claim.text(&["spec", "volumeName"]).is_empty()
                && (class.is_empty() || classes.contains(&class))
        });
        found.extend(claims);
    }

    for api in SNAPSHOT_APIS {
        let mut requests = read(store, (api.group, api.requests)).await?;
        requests.retain(|request| request.text(&["status", api.content_field]).is_empty());
        found.extend(requests);
        found.extend(read(store, (api.group, api.contents)).await?);
    }
    Ok(found)
}

async fn read(
    store: &dyn Store,
    (group, plural): (&str, &'static str),
) -> Result<Vec<StoredObject>, Error> {
    let keys = KeyRange::prefix(format!("/registry/{group}/{plural}/"));
    let listed = store.range(RangeRequest::new(keys)).await;
    let listed = listed.map_err(failed(ErrorKind::Store, "read"))?;

    // The API does not serve a value that cannot be parsed, so no driver acts on it.
    let parse = |stored: KeyValue| {
        let tree = Tree::parse_stored(stored.value.clone()).ok()?;
        Some(StoredObject {
            plural,
            stored,
            tree,
        })
    };
    Ok(listed.kvs.into_iter().filter_map(parse).collect())
}

/// Labels objects even under the NOSPACE alarm, which only a running server would let a user disarm.
async fn label_despite_alarm(
    store: &dyn Store,
    all: Vec<StoredObject>,
    hold: Hold,
) -> luthier_store::Result<()> {
    let is_raised = store.status().await?.no_space;
    let Some(quota) = store.quota().filter(|_| is_raised) else {
        return label(store, all, hold).await;
    };

    quota.set_alarm(false).await?;
    let labelled = label(store, all, hold).await;
    labelled.and(quota.set_alarm(true).await)
}

/// Nothing else writes to the store yet, so no update conflicts.
async fn label(store: &dyn Store, all: Vec<StoredObject>, hold: Hold) -> luthier_store::Result<()> {
    let write = |StoredObject {
                     stored, mut tree, ..
                 }| {
        let metadata = tree.object_at(tree.root(), "metadata");
        let labels = tree.object_at(metadata, "labels");
        tree.set(labels, LABEL, hold.value());
        store.update(stored.key, stored.modified, tree.bytes())
    };
    let writes = Vec::from_iter(all.into_iter().map(write));
    let written = stream::iter(writes).buffer_unordered(MAX_PARALLEL_WRITES);
    written.try_collect::<Vec<_>>().await.map(drop)
}

#[cfg(test)]
mod tests;
