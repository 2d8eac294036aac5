//! Measures the storage that a pod uses.

use crate::{
    agent::{
        directories::Directories,
        runtime_calls,
        stats_cache::{ContainerDiskUsage, PodDiskUsage},
    },
    containers::logs,
    spec::{claim_name, is_projected, uid_of, volumes},
    volumes::layout,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::Env;
use luthier_fstree::Usage;
use luthier_runtime::{ContainerRuntime, ContainerStatus, PodStatus};
use std::{fs, io, path::Path, sync::Arc};

/// Measures a pod now.
pub(crate) async fn disk_usage(
    env: &Env,
    runtime: &dyn ContainerRuntime,
    directories: &Directories,
    pod: &Arc<Pod>,
) -> io::Result<PodDiskUsage> {
    measure(env, runtime, directories, pod, u64::MAX).await
}

/// Measures a pod. The walk of each directory on disk stops once it has passed `limit` bytes.
pub(crate) async fn measure(
    env: &Env,
    runtime: &dyn ContainerRuntime,
    directories: &Directories,
    pod: &Arc<Pod>,
    limit: u64,
) -> io::Result<PodDiskUsage> {
    let uid = uid_of(pod);
    let view = runtime_calls::read(env, runtime.view(uid)).await;
    let view = view.map_err(io::Error::other)?;
    let needs_stats = running(&view).any(|c| c.writable_layer.is_none());
    let mut usage = PodDiskUsage::default();
    if let Some((directory, logs)) = directories.pod_dir(uid).zip(directories.pod_log_dir(pod)) {
        let pod = pod.clone();
        let walked = env.blocking(move || walk(&pod, &view, &directory, &logs, limit));
        usage = walked.await.map_err(io::Error::other)??;
    }
    if needs_stats {
        let stats = runtime_calls::read(env, runtime.stats(Some(uid))).await;
        for stats in stats
            .map_err(io::Error::other)?
            .into_iter()
            .flat_map(|pod| pod.containers)
        {
            if let Some(bytes) = stats.writable_layer_bytes {
                let inodes = stats.writable_layer_inodes.unwrap_or(0);
                usage.containers.entry(stats.name).or_default().rootfs = Usage { bytes, inodes };
            }
        }
    }
    Ok(usage)
}

/// Returns the host directories with what a container has written outside its pod's volumes.
pub(crate) fn written_directories(container: &ContainerStatus) -> impl Iterator<Item = &Path> {
    let directories = [&container.writable_layer, &container.anonymous_volumes];
    directories.into_iter().filter_map(|path| path.as_deref())
}

fn running(view: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    view.containers.iter().filter(|c| c.state.is_running())
}

fn walk(
    pod: &Pod,
    view: &PodStatus,
    directory: &Path,
    logs: &Path,
    limit: u64,
) -> io::Result<PodDiskUsage> {
    let mut usage = PodDiskUsage::default();
    for volume in volumes(pod) {
        let name = volume.name.clone();
        let path = layout::built_in(directory, volume);
        let medium = volume
            .empty_dir
            .as_ref()
            .map(|dir| dir.medium.as_deref().unwrap_or_default());
        if medium == Some("") || volume.config_map.is_some() {
            usage
                .volumes
                .insert(name, luthier_fstree::usage(&path, limit)?);
        } else if medium.is_some() || is_projected(volume) {
            usage
                .memory_volumes
                .insert(name, luthier_fstree::usage(&path, u64::MAX)?);
        } else if claim_name(pod, volume).is_some() {
            usage.claims.insert(name, path);
        }
    }
    for container in running(view) {
        let mut rootfs = Usage::default();
        for directory in written_directories(container) {
            rootfs = rootfs + luthier_fstree::usage(directory, limit)?;
        }
        let own = ContainerDiskUsage {
            rootfs,
            logs: logs::on_disk(logs, &container.name, container.attempt).usage(),
        };
        usage.containers.insert(container.name.clone(), own);
    }
    usage.other = luthier_fstree::usage(&directory.join("containers"), limit)?;
    if let Ok(hosts) = fs::symlink_metadata(directory.join("hosts")) {
        usage.other = usage.other + Usage::of_file(&hosts);
    }
    Ok(usage)
}
