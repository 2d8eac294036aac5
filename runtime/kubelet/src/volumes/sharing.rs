//! `ReadWriteOncePod` and `fsGroup` on a local volume that several pods name.
//!
//! Only a pod that is alone on the volume applies `fsGroup`, so that modes do not change under
//! a running pod (`SetUpAt` in Kubernetes' pkg/volume/local/local.go). Kubernetes counts mounts. A
//! link outlives its pod's end and a reboot, so it counts only while the pod's sandbox is ready.

use super::{claim::ClaimedVolume, layout, ownership::FsGroup};
use crate::{
    agent::{
        directories::Directories, records::RecordStore, runtime_calls, volume_plugin::VolumeContext,
    },
    lifecycle::record::Life,
};
use luthier_env::{Env, lock};
use luthier_fstree::entries;
use luthier_runtime::ContainerRuntime;
use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};
use tokio::sync::OwnedMutexGuard;

/// Waits for the lock of the volume at `target`. It is taken after the lock of a pod's directory,
/// and held until the link exists, so that no pod starts while another changes the files.
pub(super) async fn lock_volume(directories: &Directories, target: &Path) -> OwnedMutexGuard<()> {
    // No pod's UID has a slash.
    let key = format!("volume/{}", PathBuf::from_iter(target).display());
    directories.lock(&key).await
}

/// Fails if another pod has the volume (`GenerateMountVolumeFunc` in Kubernetes'
/// pkg/volume/util/operationexecutor/operation_generator.go).
///
/// A pod has it from its setup until it has ended, also between two sandboxes and across a reboot.
pub(super) async fn check_only_user(
    context: &VolumeContext<'_>,
    volume: ClaimedVolume,
) -> io::Result<()> {
    let find_others = move |pod_dir: &Path| {
        let mut uids = Vec::new();
        if volume.is_set_up_in(pod_dir)? {
            return Ok(uids);
        }
        for other in entries(pod_dir.parent().unwrap_or(pod_dir))? {
            if volume.is_set_up_in(&other)? {
                uids.extend(other.file_name().map(|uid| uid.display().to_string()));
            }
        }
        Ok(uids)
    };
    let others: Vec<String> = context.directory.run(find_others).await?;

    let has_ended = |uid: &String| matches!(context.records.get(uid).life, Life::Terminated(_));
    if others.iter().all(has_ended) {
        return Ok(());
    }
    Err(io::Error::other(
        "volume uses the ReadWriteOncePod access mode and is already in use by another pod",
    ))
}

/// Returns `group`, unless the pod has the volume already or another pod uses it. In that last case
/// a volume with a different group gets a warning.
pub(super) async fn group_to_apply(
    context: &VolumeContext<'_>,
    target: &Path,
    group: FsGroup,
) -> io::Result<Option<FsGroup>> {
    let directory = context.directory;
    let link = context.path.to_owned();
    let volume = target.to_owned();
    let find_others = move |pod_dir: &Path| {
        if links_to(&link, &volume) {
            return Ok(None);
        }
        other_pods_with_link(pod_dir, &volume).map(Some)
    };
    let Some(others) = directory.run(find_others).await? else {
        return Ok(None);
    };
    if !is_any_live(directory.env, context.runtime, context.records, &others).await? {
        return Ok(Some(group));
    }

    let volume = target.to_owned();
    let present = directory.run(move |_| fs::metadata(volume)).await?.gid();
    if present != group.id {
        let note = format!(
            "The requested fsGroup is {}, but the volume {} has GID {present}. \
             The volume may not be shareable.",
            group.id, context.source.volume.name
        );
        lock(context.warnings).push(("AlreadyMountedVolume", note));
    }
    Ok(None)
}

/// Returns whether one of the pods runs containers, or is about to.
async fn is_any_live(
    env: &Env,
    runtime: &dyn ContainerRuntime,
    records: &RecordStore,
    uids: &[String],
) -> io::Result<bool> {
    for uid in uids {
        // A pod's successor can arrive before the teardown has stopped the sandbox.
        if matches!(records.get(uid).life, Life::Terminated(_)) {
            continue;
        }
        let view = runtime_calls::read(env, runtime.view(uid)).await;
        let view = view.map_err(io::Error::other)?;
        if view.sandboxes.iter().any(|sandbox| sandbox.ready) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the UIDs of the pods beside `pod_dir` that have a volume which links to `target`.
fn other_pods_with_link(pod_dir: &Path, target: &Path) -> io::Result<Vec<String>> {
    let mut uids = Vec::new();
    for pod in entries(pod_dir.parent().unwrap_or(pod_dir))? {
        let mut volumes = entries(&pod.join(layout::LINKS))?;
        // The links of earlier releases.
        volumes.extend(entries(&pod.join(layout::VOLUMES))?);
        if pod != pod_dir && volumes.iter().any(|volume| links_to(volume, target)) {
            uids.extend(
                pod.file_name()
                    .map(|uid| uid.to_string_lossy().into_owned()),
            );
        }
    }
    Ok(uids)
}

pub(super) fn links_to(link: &Path, target: &Path) -> bool {
    fs::read_link(link).is_ok_and(|there| there == target)
}
