//! The usage of the node's file systems, and of each pod's files on them.

use super::RUNTIME_TIMEOUT;
use crate::{
    agent::{runtime_calls, stats_cache::PodDiskUsage},
    node::{disk_usage::disk_usage, stats::StatsCollector},
    settings::machine::procfs::Level,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::{MonotonicTime, lock};
use luthier_runtime::FsUsage;
use nix::sys::statvfs::statvfs;
use std::{os::unix::fs::MetadataExt, path::Path, sync::Arc, time::Duration};

/// The age of the list of image file systems and of the images' size. Free space is always current.
const MAX_IMAGE_USAGE_AGE: Duration = Duration::from_secs(60);
const MAX_POD_USAGE_AGE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FileSystem {
    pub(crate) bytes: Level,
    pub(crate) inodes: Level,
    /// The bytes in use; on an image file system, those of images.
    pub(super) used: u64,
    pub(super) device: Option<u64>,
}

impl FileSystem {
    /// Measures the file system that holds `path`. Blocks.
    #[allow(clippy::useless_conversion, reason = "counts have 32 bits on macOS")]
    pub(super) fn of(path: &Path) -> Option<Self> {
        let fs = statvfs(path).ok()?;
        let bytes = |blocks| u64::from(blocks).saturating_mul(fs.fragment_size());
        Some(Self {
            bytes: Level {
                available: bytes(fs.blocks_available()),
                capacity: bytes(fs.blocks()),
            },
            inodes: Level {
                available: fs.files_free().into(),
                capacity: fs.files().into(),
            },
            used: bytes(fs.blocks().saturating_sub(fs.blocks_free())),
            device: Some(path.metadata().ok()?.dev()),
        })
    }

    fn reported(usage: &FsUsage) -> Self {
        Self {
            bytes: Level {
                available: usage.available,
                capacity: usage.capacity,
            },
            inodes: Level {
                available: usage.inodes_free,
                capacity: usage.inodes,
            },
            used: usage.used,
            device: None,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct FileSystems {
    /// `nodefs`, which holds volumes and logs.
    pub(crate) node: Option<FileSystem>,
    /// `imagefs`, which holds images and writable layers. The default handler's is first.
    pub(crate) images: Vec<FileSystem>,
}

impl FileSystems {
    pub(crate) async fn measure(collector: &StatsCollector) -> Self {
        let reported = image_usage(collector).await;
        let measured = if collector.host.is_none() {
            let bytes = Level::after_using(collector.machine.storage, 0);
            Self {
                node: Some(FileSystem {
                    bytes,
                    ..FileSystem::default()
                }),
                images: reported.iter().map(FileSystem::reported).collect(),
            }
        } else {
            let root = collector.directories.root.clone();
            let current = |usage: &FsUsage| FileSystem {
                used: usage.used,
                ..FileSystem::of(&usage.path).unwrap_or_else(|| FileSystem::reported(usage))
            };
            let measure = move || Self {
                node: root.as_deref().and_then(FileSystem::of),
                images: reported.iter().map(current).collect(),
            };
            collector.env.blocking(measure).await.unwrap_or_default()
        };
        // Free space that only the runtime knows is not cached: stale figures would evict pods.
        if measured
            .images
            .iter()
            .any(|fs| fs.device.is_none() && fs.bytes.capacity > 0)
        {
            lock(&collector.stats.disks).images_expire = MonotonicTime::default();
        }
        measured
    }

    /// Returns whether all images are on other file systems than the node's.
    pub(crate) fn images_are_separate(&self) -> bool {
        let shared = |image: &FileSystem| {
            // Subvolumes of btrfs share their space, but not their device number.
            self.node.is_some_and(|node| {
                image.bytes == node.bytes || (image.device.is_some() && image.device == node.device)
            })
        };
        !self.images.is_empty() && !self.images.iter().any(shared)
    }
}

/// Returns the image file systems, as last reported if the runtime does not respond.
async fn image_usage(collector: &StatsCollector) -> Vec<FsUsage> {
    let (cache, now) = (&collector.stats.disks, collector.env.now());
    let expired = now >= lock(cache).images_expire;
    if expired && collector.node_state.runtime().fault.is_none() {
        let list = async {
            let mut all = Vec::new();
            for service in runtime_calls::image_services(&*collector.runtime, &collector.node_state)
            {
                all.extend(service.usage().await?);
            }
            Ok(all)
        };
        match runtime_calls::within(&collector.env, RUNTIME_TIMEOUT, list).await {
            Ok(all) => lock(cache).images = all,
            Err(e) => tracing::debug!("cannot measure the image file systems: {e}"),
        }
        lock(cache).images_expire = now + MAX_IMAGE_USAGE_AGE;
    }
    lock(cache).images.clone()
}

/// Returns a recent measurement of the pod's files.
pub(super) async fn of_pod(
    collector: &StatsCollector,
    pod: &Arc<Pod>,
) -> Option<Arc<PodDiskUsage>> {
    let (uid, now) = (pod.metadata.uid.clone()?, collector.env.now());
    {
        let pods = &mut lock(&collector.stats.disks).pods;
        pods.retain(|_, (at, _)| now - *at < MAX_POD_USAGE_AGE);
        if let Some((_, usage)) = pods.get(&uid) {
            return Some(usage.clone());
        }
    }
    let usage = disk_usage(
        &collector.env,
        &*collector.runtime,
        &collector.directories,
        pod,
    )
    .await;
    let usage = usage.inspect_err(|e| tracing::warn!(pod = uid, "cannot measure the storage: {e}"));
    let usage = Arc::new(usage.ok()?);
    lock(&collector.stats.disks)
        .pods
        .insert(uid, (collector.env.now(), usage.clone()));
    Some(usage)
}
