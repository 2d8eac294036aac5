//! Image volumes, as views of containerd's snapshots. A view keeps the image's layers until it is
//! removed, which happens once its target is no longer mounted.

use super::Images;
use crate::{
    api::{
        self,
        containerd::{ListSnapshots, Mount, Snapshot, SnapshotRequest},
        record::OWNER_LABEL,
    },
    client::found,
    mounts,
    paths::absolute,
    sync::blocking,
};
use luthier_runtime::{Error, ErrorKind, ImageFailure, Result};
use std::path::{Path, PathBuf};

const SNAPSHOTS: &str = "containerd.services.snapshots.v1.Snapshots";
const TARGET_LABEL: &str = "luthier/target";
/// Exempts a snapshot from containerd's garbage collection.
const GC_ROOT_LABEL: &str = "containerd.io/gc.root";

impl Images {
    pub(super) async fn mount_snapshot(&self, image: &str, target: &Path) -> Result<()> {
        let error = |kind| Error::new(kind, "mount", image);
        let target = absolute(target).map_err(error)?;
        let turn = self.mount_points.acquire(&target).await;
        if self.is_mounted(&target).await? {
            return Ok(());
        }
        let info = api::json(&self.inspect(image, true).await?.info, "info");
        let absent = || {
            error(ErrorKind::Image(
                ImageFailure::NotFound,
                "it is not present".into(),
            ))
        };
        let parent = info["chainID"].as_str().ok_or_else(absent)?.to_owned();
        let labels = [
            (OWNER_LABEL, &*self.owner),
            (TARGET_LABEL, &*target),
            (GC_ROOT_LABEL, "volume"),
        ];
        let request = SnapshotRequest {
            snapshotter: self.snapshotter().await?,
            key: format!("luthier-{}-{parent}-{target}", self.owner),
            parent,
            labels: labels
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
        };
        let call = |method| self.client.method(SNAPSHOTS, method, image);
        let view: api::List<Mount> = match found(call("Mounts").send(request.clone()).await)? {
            Some(existing) => existing,
            None => call("View").send(request).await?,
        };
        let mount = move || {
            let _turn = turn;
            mounts::mount_view(&view.items, target.as_ref())
        };
        blocking(&self.env, mount)
            .await
            .map_err(|e| Error::failed("mount", image, e))
    }

    /// Removes the views whose targets the caller has unmounted.
    pub(crate) async fn release_unmounted(&self) -> Result<()> {
        self.release(false).await
    }

    /// Removes this owner's views: all of them, or only the unmounted ones.
    pub(crate) async fn release(&self, all: bool) -> Result<()> {
        if !self.has_snapshots {
            return Ok(());
        }
        let snapshotter = self.snapshotter().await?;
        let filters = vec![format!("labels.{OWNER_LABEL:?}=={:?}", self.owner)];
        let call = self.client.method(SNAPSHOTS, "List", &snapshotter);
        let request = ListSnapshots {
            snapshotter: snapshotter.clone(),
            filters,
        };
        let mut pages = call.stream::<api::List<Snapshot>>(request).await?;
        while let Some(page) = pages.message().await.map_err(|e| call.error(&e))? {
            for Snapshot { key, labels } in page.items {
                let is_own = labels.get(OWNER_LABEL) == Some(&self.owner);
                let Some(target) = labels.get(TARGET_LABEL).filter(|_| is_own) else {
                    continue;
                };
                let _turn = self.mount_points.acquire(target).await;
                if all || !self.is_mounted(target).await? {
                    let request = SnapshotRequest {
                        snapshotter: snapshotter.clone(),
                        key,
                        ..Default::default()
                    };
                    found(
                        self.client
                            .method(SNAPSHOTS, "Remove", target)
                            .send::<()>(request)
                            .await,
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Takes the name from the snapshotter's directory: containerd 2 reports it nowhere else.
    async fn snapshotter(&self) -> Result<String> {
        let first = self.file_systems().await?.into_iter().next();
        let path = first.and_then(|fs| fs.path).unwrap_or_default();
        let name = path.rsplit_once("io.containerd.snapshotter.v1.");
        Ok(name.map_or("overlayfs", |(_, name)| name).to_owned())
    }

    async fn is_mounted(&self, target: &str) -> Result<bool> {
        let path = PathBuf::from(target);
        let found = blocking(&self.env, move || mounts::find(&path)).await;
        Ok(found
            .map_err(|e| Error::failed("look up the mount", target, e))?
            .is_some())
    }
}
