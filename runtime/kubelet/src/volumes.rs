//! A pod's volumes on the node: `<root>/pods/<uid>/volumes/<name>`.
//!
//! | volume type | content |
//! |---|---|
//! | emptyDir | a directory that is removed with the pod; a tmpfs with `medium: Memory` |
//! | hostPath; a claim or ephemeral volume bound to a hostPath or local volume | a symlink to that path |
//! | configMap | files from the API, updated atomically ([`atomic`]) |
//! | secret, downwardAPI, projected | the same on a tmpfs |
//!
//! An agent without the right to mount keeps everything on disk. Containers see the volumes at
//! their mount paths. Without root, a `host:` program finds them below
//! `$CONTAINER_SANDBOX_MOUNT_POINT`.
//!
//! Every change to a pod's directory holds that pod's lock, so nothing is mounted after teardown.

mod atomic;
mod host_path;
mod mounts;
mod ownership;
mod payload;
pub(crate) mod simulated;
mod sub_path;
mod tmpfs;
mod unmount;

#[cfg(test)]
mod tests;

pub(crate) use mounts::{prepare_mounts, termination_file};
pub use unmount::unmount_volumes;

use crate::{
    agent::Agent,
    environment::References,
    fetch::{Fetched, claim_name, is_projected, volumes},
    pod_containers::{ContainerRole, pod_containers},
    quantity::whole,
    tree,
};
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, HostPathVolumeSource, Pod, Volume};
use nix::unistd::geteuid;
use ownership::FsGroup;
use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, PermissionsExt, chown, symlink},
    path::{Path, PathBuf},
};
use tmpfs::Tmpfs;

/// The `mountOptions` that restrict a bind mount. The node applies none, so it refuses these.
const RESTRICTING_MOUNT_OPTIONS: [&str; 5] = ["ro", "nodev", "noexec", "nosuid", "nosymfollow"];

/// Sets up or updates a pod's volumes: `all` of them, or only those with files from the API.
/// Idempotent. A volume that cannot be updated keeps its files, and the cause is returned.
///
/// # Errors
/// The volumes that cannot be used, and why. All others were set up.
pub(crate) async fn prepare(
    agent: &Agent,
    pod: &Pod,
    fetched: &Fetched,
    refs: &References,
    all: bool,
) -> Result<Option<String>, String> {
    if let Some(disk) = agent.runtime.memory_disk() {
        return simulated::prepare(agent, disk, pod, (fetched, refs), all);
    }
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let Some(directory) = agent.pod_dir(uid) else {
        return Ok(None);
    };
    let mut bytes = 0;
    let plans: Vec<_> = volumes(pod)
        .filter(|volume| all || is_projected(volume))
        .map(|volume| {
            (
                volume.name.clone(),
                plan(pod, volume, fetched, refs, &mut bytes),
            )
        })
        .collect();
    let setup = Setup {
        base: directory.join("volumes"),
        fs_group: fs_group(pod),
        may_mount: may_mount(agent),
    };
    let guard = agent.pod_directory_locks.acquire(uid).await;
    let work = move || {
        let _guard = guard;
        setup.all(plans)
    };
    let Report { warnings, errors } = agent.env.blocking(work).await.map_err(|e| e.to_string())?;
    let stale = warnings.iter().find(|(reason, _)| *reason == "FailedMount");
    let stale = stale.map(|(_, note)| note.clone());
    for (reason, note) in warnings {
        agent.record_event(pod, true, reason, note);
    }
    match errors.is_empty() {
        true => Ok(stale),
        false => Err(errors.join("; ")),
    }
}

/// Returns whether the agent mounts volumes. Simulated containers use no files, so their nodes
/// leave no mounts behind.
pub(crate) fn may_mount(agent: &Agent) -> bool {
    let runtime = agent.runtime.capabilities();
    geteuid().is_root() && !runtime.simulated && runtime.name != "simulated"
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

/// Unmounts a pod's memory volumes and subPaths. Its files on disk stay.
///
/// # Errors
/// A mount could not be removed.
pub(crate) async fn unmount(agent: &Agent, uid: &str) -> Result<(), String> {
    in_pod_directory(agent, uid, unmount::below).await
}

/// Removes the pod's directory and the logs at `logs`. Symlink targets are never removed.
///
/// # Errors
/// A mount could not be removed. Nothing is deleted in that case.
pub(crate) async fn remove(agent: &Agent, uid: &str, logs: Option<PathBuf>) -> Result<(), String> {
    if let Some(disk) = agent.runtime.memory_disk() {
        disk.remove(simulated::pod_dir(uid));
    }
    let work = move |directory: &Path| {
        unmount::below(directory)?;
        for directory in [directory].into_iter().chain(logs.as_deref()) {
            if let Err(e) = tree::remove(directory) {
                tracing::warn!(directory = %directory.display(), "cannot remove the directory: {e}");
            }
        }
        Ok(())
    };
    in_pod_directory(agent, uid, work).await
}

/// Runs blocking work on a pod's directory under its lock.
pub(crate) async fn in_pod_directory(
    agent: &Agent,
    uid: &str,
    work: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
) -> Result<(), String> {
    let Some(directory) = agent.pod_dir(uid) else {
        return Ok(());
    };
    let guard = agent.pod_directory_locks.acquire(uid).await;
    let work = move || {
        let _guard = guard;
        work(&directory).map_err(|e| e.to_string())
    };
    agent.env.blocking(work).await.map_err(|e| e.to_string())?
}

/// The desired content of a volume's path.
enum Plan {
    Directory,
    Memory {
        size_bytes: Option<u64>,
    },
    Link {
        source: HostPathVolumeSource,
        apply_fs_group: bool,
    },
    Files {
        files: Vec<payload::File>,
        in_memory: bool,
    },
}

fn plan(
    pod: &Pod,
    volume: &Volume,
    fetched: &Fetched,
    refs: &References,
    pod_bytes: &mut usize,
) -> Result<Plan, String> {
    let host_path = |source: &HostPathVolumeSource| Plan::Link {
        source: source.clone(),
        apply_fs_group: false,
    };
    if let Some(why) = fetched.failures.get(&volume.name) {
        return Err(why.clone());
    }
    if let Some(empty_dir) = &volume.empty_dir {
        return match empty_dir.medium.as_deref().unwrap_or_default() {
            "" => Ok(Plan::Directory),
            "Memory" => Ok(Plan::Memory {
                size_bytes: memory_size(pod, empty_dir, refs),
            }),
            medium => Err(format!("this node does not support the medium {medium:?}")),
        };
    }
    if let Some(source) = &volume.host_path {
        return Ok(host_path(source));
    }
    if let Some(name) = claim_name(pod, volume) {
        let claim = volume.persistent_volume_claim.as_ref();
        let bound = fetched.claims.get(&name);
        let spec = bound.and_then(|v| v.spec.as_ref());
        let spec = spec.ok_or("its claim is not bound")?;
        if let Some(source) = &spec.host_path {
            return Ok(host_path(source));
        }
        let local = spec.local.as_ref();
        let local = local.ok_or("this node has no driver for its volume")?;
        let options = spec.mount_options.iter().flatten();
        let mut options = options.flat_map(|list| list.split(','));
        if let Some(option) = options.find(|option| RESTRICTING_MOUNT_OPTIONS.contains(option)) {
            return Err(format!(
                "this node cannot apply {option:?} in the mountOptions of its PersistentVolume"
            ));
        }
        return Ok(Plan::Link {
            source: HostPathVolumeSource {
                path: local.path.clone(),
                type_: Some("Directory".to_owned()),
            },
            apply_fs_group: claim.and_then(|c| c.read_only) != Some(true),
        });
    }
    match payload::files(pod, volume, fetched, refs, pod_bytes)? {
        Some(files) => Ok(Plan::Files {
            files,
            in_memory: volume.config_map.is_none(),
        }),
        None => Err("this node has no driver for volumes of this kind".to_owned()),
    }
}

/// Returns the smallest of the volume's `sizeLimit`, the pod's memory limit and the node's memory.
fn memory_size(pod: &Pod, volume: &EmptyDirVolumeSource, refs: &References) -> Option<u64> {
    let limits = [
        volume.size_limit.as_ref().and_then(whole),
        pod_memory_limit(pod),
        refs.allocatable.get("memory").and_then(whole),
    ];
    let limits = limits.into_iter().flatten().filter(|bytes| *bytes > 0);
    limits.min().map(i64::unsigned_abs)
}

/// Returns the peak memory limit of the pod's containers, if each has a limit.
fn pod_memory_limit(pod: &Pod) -> Option<i64> {
    let of_pod = pod.spec.as_ref()?.resources.as_ref();
    if let Some(limit) = of_pod.and_then(|r| r.limits.as_ref()?.get("memory")) {
        return whole(limit);
    }
    let (mut running, mut peak) = (0i64, 0);
    for pod_container in pod_containers(pod)
        .iter()
        .filter(|m| m.role != ContainerRole::Ephemeral)
    {
        let limits = pod_container
            .container
            .resources
            .as_ref()?
            .limits
            .as_ref()?;
        let total = running.saturating_add(whole(limits.get("memory")?)?);
        peak = peak.max(total);
        if pod_container.role != ContainerRole::Init {
            running = total;
        }
    }
    Some(peak)
}

fn fs_group(pod: &Pod) -> Option<FsGroup> {
    let security = pod.spec.as_ref()?.security_context.as_ref()?;
    Some(FsGroup {
        id: u32::try_from(security.fs_group?).ok()?,
        trust_root: security.fs_group_change_policy.as_deref() == Some("OnRootMismatch"),
    })
}

/// The setup of one pod's volumes. Each step can be repeated after a kill at any point.
struct Setup {
    base: PathBuf,
    fs_group: Option<FsGroup>,
    may_mount: bool,
}

#[derive(Default)]
struct Report {
    /// The reasons and messages of Warning events.
    warnings: Vec<(&'static str, String)>,
    errors: Vec<String>,
}

impl Setup {
    fn all(&self, plans: Vec<(String, Result<Plan, String>)>) -> Report {
        let mut report = Report::default();
        for (name, plan) in plans {
            let at = self.base.join(&name);
            let done = plan.and_then(|plan| self.one(&at, plan).map_err(|e| e.to_string()));
            match done {
                Ok(None) => {}
                Ok(Some(limitation)) => {
                    let note = format!("Volume {name:?}: {limitation}");
                    report.warnings.push(("VolumeLimited", note));
                }
                Err(e) if !at.is_symlink() && atomic::current(&at).is_some() => {
                    let note = format!("Unable to update volume {name:?}: {e}");
                    report.warnings.push(("FailedMount", note));
                }
                Err(e) => report.errors.push(format!("volume {name:?}: {e}")),
            }
        }
        report
    }

    /// Sets up one volume. Returns a warning if a new volume is limited by the agent's missing
    /// privileges.
    fn one(&self, at: &Path, plan: Plan) -> io::Result<Option<&'static str>> {
        fs::create_dir_all(&self.base)?;
        let group = self.fs_group.map(|group| group.id);
        let setgid = if group.is_some() { 0o2000 } else { 0 };
        match plan {
            Plan::Directory => self.directory(at).map(|_| None),
            Plan::Memory { size_bytes } => {
                let mode = 0o1777 | setgid;
                let tmpfs = Tmpfs {
                    mode,
                    group,
                    size_bytes,
                };
                let on_disk = !(self.may_mount && tmpfs.ensure(at)?) && self.directory(at)?;
                Ok(on_disk.then_some("it is on disk: tmpfs needs root"))
            }
            Plan::Link {
                source,
                apply_fs_group,
            } => self.link(at, &source, self.fs_group.filter(|_| apply_fs_group)),
            Plan::Files { files, in_memory } => {
                let tmpfs = Tmpfs {
                    mode: 0o755,
                    group,
                    size_bytes: None,
                };
                if in_memory && self.may_mount {
                    tmpfs.ensure(at)?;
                }
                atomic::write(at, &files, group).map(|()| None)
            }
        }
    }

    /// Creates a directory that every user can write to. Returns false if it was there already.
    fn directory(&self, at: &Path) -> io::Result<bool> {
        if at.exists() {
            return Ok(false);
        }
        // Volume names have no dots.
        let new = at.with_extension("new");
        fs::create_dir_all(&new)?;
        let group = self.fs_group.map(|group| group.id);
        // Only root can change the owner. Without root, containers run as the agent's user anyway.
        let has_group = group.is_some() && chown(&new, None, group).is_ok();
        let mode = if has_group { 0o2777 } else { 0o777 };
        fs::set_permissions(&new, fs::Permissions::from_mode(mode))?;
        fs::rename(new, at).map(|()| true)
    }

    /// Links the volume to its host path. The link is created last, so `fsGroup` is applied once
    /// for each pod, and completely.
    fn link(
        &self,
        at: &Path,
        source: &HostPathVolumeSource,
        fs_group: Option<FsGroup>,
    ) -> io::Result<Option<&'static str>> {
        let target = host_path::check(source).map_err(io::Error::other)?;
        // Earlier releases made an ephemeral volume a directory, which has the pod's data.
        let is_directory = fs::symlink_metadata(at).is_ok_and(|found| found.is_dir());
        if is_directory || fs::read_link(at).is_ok_and(|there| there == target) {
            return Ok(None);
        }
        let limitation = match fs_group.map_or(Ok(()), |group| group.apply(&target)) {
            Ok(()) => None,
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied && !geteuid().is_root() => {
                Some("fsGroup was not applied: that needs root")
            }
            Err(e) => {
                let why = format!("cannot apply fsGroup to {}: {e}", target.display());
                return Err(io::Error::other(why));
            }
        };
        if at.is_symlink() {
            fs::remove_file(at)?;
        }
        symlink(target, at).map(|()| limitation)
    }
}
