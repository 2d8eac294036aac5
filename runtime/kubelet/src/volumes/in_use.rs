//! The calls to added plugins while a pod runs: refreshes and statistics.

use super::{Storage, plugin};
use crate::{
    agent::{
        config::PodConfig,
        directories::Directories,
        volume_plugin::{VolumeSource, VolumeStats},
    },
    spec::{claim_name, uid_of, volumes},
};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use luthier_env::{Env, error_chain};
use std::{collections::BTreeMap, future::pending, io, path::PathBuf, time::Duration};
use tokio::sync::Notify;

const REFRESH_PERIOD: Duration = Duration::from_secs(30);
const STATS_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether an added plugin may provide one of the pod's volumes.
pub(crate) fn may_use_plugins(config: &PodConfig, pod: &Pod) -> bool {
    !config.volume_plugins.is_empty()
        && volumes(pod).any(|volume| {
            claim_name(pod, volume).is_some()
                || plugin::added_plugin(config, VolumeSource::new(volume, None)).is_some()
        })
}

/// Returns whether a pod has a volume that an added plugin must tear down.
pub(crate) async fn uses_plugins(env: &Env, directories: &Directories, uid: &str) -> bool {
    let found = records(env, directories, uid).await;
    !found.is_ok_and(|records| records.is_empty())
}

/// Refreshes the volumes of added plugins, at once and then periodically.
///
/// Returns once `pod` is `outdated`, but only between two rounds, so that changes cannot starve one.
pub(crate) async fn keep_refreshed(storage: Storage<'_>, pod: &Pod, outdated: &Notify) {
    let warn = |e: &io::Error, subject: &str| {
        let note = format!("Unable to update {subject}: {}", error_chain(e));
        storage.events.about_pod(pod, true, "FailedMount", note);
    };
    let Some(pod_dir) = storage.directories.pod_dir(uid_of(pod)) else {
        return pending().await;
    };

    loop {
        match records(storage.env, storage.directories, uid_of(pod)).await {
            Ok(records) if records.is_empty() => return outdated.notified().await,
            Ok(records) => {
                let refreshes = records.iter().map(|record| async {
                    let Ok(plugin) = record.plugin_in(&storage.pods.config) else {
                        return;
                    };
                    let path = record.path_in(&pod_dir);
                    if let Err(e) = plugin.refresh(pod, record.source(), &path).await {
                        warn(&e, &format!("volume {:?}", record.volume.name));
                    }
                });
                join_all(refreshes).await;
            }
            Err(e) => warn(&e, "volumes"),
        }
        let pause = storage.env.timeout(REFRESH_PERIOD, outdated.notified());
        if pause.await.is_ok() {
            return;
        }
    }
}

/// The source of the statistics of a plugin's volume.
pub(crate) enum PluginStats {
    Reported(VolumeStats),
    /// The plugin leaves it to the kubelet to measure the file system at this path.
    FileSystem(PathBuf),
    Unknown,
}

/// Returns the statistics of each of the pod's volumes that an added plugin provides, by name.
pub(crate) async fn plugin_stats(
    env: &Env,
    directories: &Directories,
    config: &PodConfig,
    pod: &Pod,
) -> BTreeMap<String, PluginStats> {
    let pod_dir = directories.pod_dir(uid_of(pod));
    let Some(pod_dir) = pod_dir.filter(|_| may_use_plugins(config, pod)) else {
        return BTreeMap::new();
    };

    // The refresh reports a record that cannot be read.
    let records = records(env, directories, uid_of(pod)).await;
    let records = records.unwrap_or_default();
    let measurements = records.iter().map(|record| async {
        let name = record.volume.name.clone();
        let path = record.path_in(&pod_dir);
        let Ok(plugin) = record.plugin_in(config) else {
            return (name, PluginStats::Unknown);
        };
        let stats = env.timeout(STATS_TIMEOUT, plugin.stats(record.source(), &path));
        let stats = match stats.await.unwrap_or(Err(io::ErrorKind::TimedOut.into())) {
            Ok(stats) => PluginStats::Reported(stats),
            Err(e) if e.kind() == io::ErrorKind::Unsupported => PluginStats::FileSystem(path),
            Err(e) => {
                tracing::debug!(volume = name, "cannot measure the volume: {e}");
                PluginStats::Unknown
            }
        };
        (name, stats)
    });
    join_all(measurements).await.into_iter().collect()
}

/// Reads the pod's records without its lock, which a setup holds while it waits for a driver.
async fn records(
    env: &Env,
    directories: &Directories,
    uid: &str,
) -> io::Result<Vec<plugin::Record>> {
    let Some(pod_dir) = directories.pod_dir(uid) else {
        return Ok(Vec::new());
    };
    let read = env.blocking(move || plugin::records(&pod_dir));
    read.await.map_err(io::Error::other)?
}
