//! A pod's volumes on the node: `<root>/pods/<uid>/volumes/<plugin>/<name>` ([`layout`]).
//!
//! | volume type | content |
//! |---|---|
//! | emptyDir | a directory that is removed with the pod; by its `medium`, a tmpfs or hugetlbfs |
//! | image | a read-only mount by the runtime (`launch::image_volumes`) |
//! | hostPath; a claim or ephemeral volume bound to a hostPath or local volume | a symlink to that path; for a local volume also a bind mount ([`local`]) |
//! | configMap | files from the API, updated atomically ([`atomic`]) |
//! | secret, downwardAPI, projected | the same on a tmpfs |
//! | any other | what an added [`VolumePlugin`](crate::VolumePlugin) creates |
//!
//! An agent without the right to mount keeps everything on disk. Containers see the volumes at
//! their mount paths. Without root, a `host:` program finds them below
//! `$CONTAINER_SANDBOX_MOUNT_POINT`.
//!
//! Every change to a pod's directory holds that pod's lock, so nothing is mounted after teardown.
//!
//! Source: `pkg/kubelet/kubelet_getters.go`.

mod atomic;
mod built_in;
mod claim;
mod devices;
mod disks;
mod host_path;
pub(crate) mod in_use;
pub(crate) mod layout;
mod local;
mod mounts;
mod ownership;
mod payload;
mod plugin;
pub(crate) mod pod_file;
mod propagation;
pub(crate) mod record;
mod responsiveness;
mod sharing;
pub(crate) mod simulated;
mod standalone;
#[cfg(target_os = "linux")]
mod sub_path;
mod tmpfs;
mod unmount;
#[cfg(not(target_os = "linux"))]
mod without_linux;

#[cfg(test)]
mod tests;

use crate::agent::volume_plugin::{VolumeContext, VolumeSource};
pub(crate) use devices::block_devices;
pub use disks::{VolumeDisk, check_volume_disk, record_volume_disks, volume_disks};
pub use layout::volume_paths;
pub(crate) use mounts::{
    inner_disks_file, message_path, prepare_device_mounts, prepare_mounts, termination_dir,
    termination_file,
};
pub(crate) use plugin::added_plugin;
pub use standalone::write_volume;
pub use unmount::unmount_volumes;

use crate::{
    agent::{
        directories::Directories, events::Events, pod_manager::PodManager, records::RecordStore,
        runtime_class::RuntimeHandlers,
    },
    spec::{
        api_objects::Fetched, claim_name, environment::References, is_projected, uid_of, volumes,
    },
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::{Env, Right, Rights, error_chain, lock};
use luthier_runtime::{ContainerRuntime, Facility};
use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Mutex,
};
use tmpfs::Tmpfs;
#[cfg(not(target_os = "linux"))]
use without_linux as sub_path;

/// The services that set up a pod's volumes and mounts.
#[derive(Copy, Clone)]
pub(crate) struct Storage<'a> {
    pub(crate) env: &'a Env,
    pub(crate) runtime: &'a dyn ContainerRuntime,
    pub(crate) handlers: &'a RuntimeHandlers,
    pub(crate) events: &'a Events,
    pub(crate) directories: &'a Directories,
    pub(crate) pods: &'a PodManager,
    pub(crate) records: &'a RecordStore,
}

/// Sets up or updates a pod's volumes: `all` of them, or only those with files from the API.
/// Idempotent. A volume that cannot be updated keeps its files, and the cause is returned.
///
/// # Errors
/// The volumes that cannot be used, and why. All others were set up.
pub(crate) async fn prepare(
    storage: Storage<'_>,
    pod: &Pod,
    fetched: &Fetched,
    refs: &References,
    all: bool,
) -> Result<Option<String>, String> {
    if let Some(disk) = storage.runtime.memory_disk() {
        return simulated::prepare(storage.events, disk, pod, (fetched, refs), all);
    }
    if all && let Some(check) = &storage.directories.host_path_check {
        for path in volumes(pod).filter_map(|volume| host_path::written_path(pod, volume)) {
            check(path).map_err(|e| e.to_string())?;
        }
    }
    let locked = responsiveness::lock_pod(storage.directories, uid_of(pod)).await;
    let Some(directory) = locked.map_err(|e| e.to_string())? else {
        return Ok(None);
    };
    let (pod_bytes, warnings, mut errors) = (Mutex::default(), Mutex::default(), Vec::new());
    for volume in volumes(pod) {
        if !all && !is_projected(volume) {
            continue;
        }
        // Every `host:` pod has this volume. A link to `/` in the data directory would lead tools
        // that follow links over the whole machine.
        if host_path::is_root(volume)
            && added_plugin(&storage.pods.config, VolumeSource::new(volume, None)).is_none()
        {
            continue;
        }
        let bound = claim_name(pod, volume).and_then(|claim| fetched.claims.get(&claim));
        let own = volume.clone();
        let path = directory.run(move |pod_dir| Ok(layout::built_in(pod_dir, &own)));
        let path = path.await.map_err(|e| e.to_string())?;
        let context = VolumeContext {
            pod,
            source: VolumeSource::new(volume, bound),
            path: &path,
            directory: &directory,
            runtime: storage.runtime,
            records: storage.records,
            pods: storage.pods,
            may_mount: may_mount(storage.handlers, pod),
            fetched,
            refs,
            pod_bytes: &pod_bytes,
            warnings: &warnings,
        };

        let began = storage.env.now();
        // Boxed, or each step of each pod's setup would copy and hold tens of kilobytes for it.
        let done = Box::pin(plugin::set_up(&storage.pods.config, &context)).await;
        let took = storage.env.now() - began;
        let config = &storage.pods.config;
        plugin::observe(config, context.source, "volume_mount", done.is_ok(), took);
        if let Err(e) = done {
            errors.push(format!("volume {:?}: {}", volume.name, error_chain(&e)));
        }
    }
    let warnings = std::mem::take(&mut *lock(&warnings));
    let stale = warnings.iter().find(|(reason, _)| *reason == "FailedMount");
    let stale = stale.map(|(_, note)| note.clone());
    for (reason, note) in warnings {
        storage.events.about_pod(pod, true, reason, note);
    }
    if errors.is_empty() {
        Ok(stale)
    } else {
        Err(errors.join("; "))
    }
}

/// Returns whether the agent mounts file systems for the volumes of a pod.
pub(crate) fn may_mount(handlers: &RuntimeHandlers, pod: &Pod) -> bool {
    handlers.capabilities(pod).uses(Facility::Mounts)
        && Rights::probe().require(Right::Mounts).is_ok()
}

/// Creates `<root>/pods`, and closes it to the node's other users. Volumes have the modes that
/// containers need: Secrets are readable by all, and an `emptyDir` can hold set-user-ID programs.
pub(crate) fn protect_pods_directory(root: &Path) -> io::Result<()> {
    let pods = root.join("pods");
    fs::create_dir_all(&pods)?;
    fs::set_permissions(pods, fs::Permissions::from_mode(0o700))
}

/// Creates a directory that only the agent's user can enter, if possible a tmpfs with `in_memory`.
pub(crate) fn private_directory(at: &Path, in_memory: bool) -> io::Result<()> {
    let tmpfs = Tmpfs {
        mode: 0o700,
        group: None,
        size_bytes: None,
    };
    if in_memory && tmpfs.ensure(at)? {
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(at)
}

/// Tears down a pod's volumes and removes its mounts. Its files on disk stay.
///
/// # Errors
/// A plugin failed, or a mount could not be removed.
pub(crate) async fn unmount(
    directories: &Directories,
    pods: &PodManager,
    uid: &str,
) -> Result<(), String> {
    after_teardown(directories, pods, uid, |_| Ok(())).await
}

/// Removes the pod's directory and the logs at `logs`. Symlink targets are never removed.
///
/// # Errors
/// A plugin failed, or a mount could not be removed. Nothing is deleted in that case.
pub(crate) async fn remove(
    runtime: &dyn ContainerRuntime,
    directories: &Directories,
    pods: &PodManager,
    uid: &str,
    logs: Option<PathBuf>,
) -> Result<(), String> {
    if let Some(disk) = runtime.memory_disk() {
        disk.remove(simulated::pod_dir(uid));
    }
    let work = move |directory: &Path| {
        for directory in [directory].into_iter().chain(logs.as_deref()) {
            if let Err(e) = luthier_fstree::remove(directory) {
                tracing::warn!(directory = %directory.display(), "cannot remove the directory: {e}");
            }
        }
        Ok(())
    };
    after_teardown(directories, pods, uid, work).await
}

async fn after_teardown(
    directories: &Directories,
    pods: &PodManager,
    uid: &str,
    work: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
) -> Result<(), String> {
    let locked = responsiveness::lock_pod(directories, uid).await;
    let Some(directory) = locked.map_err(|e| e.to_string())? else {
        return Ok(());
    };
    plugin::tear_down_all(&pods.config, &directory, uid)
        .await
        .map_err(|e| e.to_string())?;
    let done = directory.run(|path| unmount::below(path).and_then(|()| work(path)));
    done.await.map_err(|e| e.to_string())
}

/// Runs blocking work on a pod's directory under its lock.
pub(crate) async fn in_pod_directory(
    directories: &Directories,
    uid: &str,
    work: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
) -> Result<(), String> {
    let locked = responsiveness::lock_pod(directories, uid).await;
    match locked.map_err(|e| e.to_string())? {
        Some(directory) => directory.run(work).await.map_err(|e| e.to_string()),
        None => Ok(()),
    }
}
