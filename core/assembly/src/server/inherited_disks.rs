//! The guard that keeps a copied or restored cluster away from the disks of its original.
//!
//! Its CSI volumes and snapshots get the [label](luthier_apimachinery::inherited) before the API
//! starts, so that no driver comes first and no webhook can object.

use super::store::failed;
use crate::{DataDir, Defaults, Error, ErrorKind, data_dir::Rival};
use futures::{StreamExt, TryStreamExt, stream};
use luthier_apimachinery::inherited::{LABEL, SNAPSHOT_RESOURCES};
use luthier_object::tree::Tree;
use luthier_store::{KeyRange, KeyValue, RangeRequest, Store, StoreExt};
use std::collections::BTreeSet;

const VOLUMES: (&str, &str) = ("core", "persistentvolumes");
const CLAIMS: (&str, &str) = ("core", "persistentvolumeclaims");
const CLASSES: (&str, &str) = ("storage.k8s.io", "storageclasses");
const LOCAL_PROVISIONERS: [&str; 2] = ["rancher.io/local-path", "kubernetes.io/no-provisioner"];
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
}

/// Labels the CSI volumes and snapshots of a store that was just copied or restored. `is_shared` is
/// whether other servers use the store, which is then no copy.
pub(crate) async fn protect(
    store: &dyn Store,
    data: &DataDir,
    is_shared: bool,
) -> Result<(), Error> {
    let Some(rival) = data.rival()? else {
        return Ok(());
    };
    let inherited = if is_shared {
        Vec::new()
    } else {
        list(store).await?
    };
    let plurals = BTreeSet::from_iter(inherited.iter().map(|object| object.plural));
    let plurals = Vec::from_iter(plurals).join(",");

    if inherited.is_empty() {
        // Nothing is at risk.
    } else if rival == Rival::Possible && Defaults::of(data.path())? < Defaults::V0_1_2 {
        warn!(
            "this server was copied or restored, and uses the CSI volumes of its original. If that \
             still runs, stop this server before its drivers change or delete those disks"
        );
    } else {
        match label(store, inherited).await {
            Ok(()) => warn!(
                "this server was copied or restored, so it neither uses nor deletes the CSI volumes \
                 and snapshots of its original. Once that is gone for good, run `kubectl label \
                 {plurals} --all -A {LABEL}-`"
            ),
            // Only a running server can free space. Its next start tries again.
            Err(error) if *error.kind() == luthier_store::ErrorKind::NoSpace => {
                warn!("the CSI volumes of this server's original are not protected: {error}");
                return Ok(());
            }
            Err(error) => return Err(failed(ErrorKind::Store, "write")(error)),
        }
    }

    if let Err(error) = data.forget_rival() {
        warn!("the next start will take all CSI volumes for inherited ones: {error}");
    }
    Ok(())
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

    for resource in SNAPSHOT_RESOURCES {
        found.extend(read(store, resource).await?);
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

/// Nothing else writes to the store yet, so no update conflicts.
async fn label(store: &dyn Store, all: Vec<StoredObject>) -> luthier_store::Result<()> {
    let write = |StoredObject {
                     stored, mut tree, ..
                 }| {
        let metadata = tree.object_at(tree.root(), "metadata");
        let labels = tree.object_at(metadata, "labels");
        tree.set(labels, LABEL, "true");
        store.update(stored.key, stored.modified, tree.bytes())
    };
    let writes = Vec::from_iter(all.into_iter().map(write));
    let written = stream::iter(writes).buffer_unordered(MAX_PARALLEL_WRITES);
    written.try_collect::<Vec<_>>().await.map(drop)
}

#[cfg(test)]
mod tests;
