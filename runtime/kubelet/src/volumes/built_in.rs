//! The plugin for the kinds of volume that need no driver.
//!
//! Sources: `pkg/volume/emptydir`, `pkg/volume/configmap`, `pkg/volume/secret` and
//! `pkg/volume/projected`.

use super::{
    atomic, claim::ClaimedVolume, host_path, layout, local, ownership::FsGroup, payload,
    propagation, responsiveness, sharing, tmpfs::Tmpfs,
};
use crate::{
    agent::{
        capacity, qos,
        volume_plugin::{VolumeContext, VolumePlugin, VolumeSource, Warning},
    },
    spec::{
        api_objects::Fetched, claim_name, containers::pod_containers, environment::References,
        is_host_program, is_volume_used, quantity::whole,
    },
};
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, HostPathVolumeSource, Pod, Volume};
use luthier_env::{Right, Rights, lock};
use luthier_macros::async_impl;
use luthier_runtime::MappedIds;
use std::{
    fs, io,
    os::unix::fs::{PermissionsExt, chown, symlink},
    path::{Path, PathBuf},
};

/// The `mountOptions` that restrict a bind mount. The node applies none, so it refuses these.
const RESTRICTING_MOUNT_OPTIONS: [&str; 5] = ["ro", "nodev", "noexec", "nosuid", "nosymfollow"];

/// The last plugin of every node. Its volumes are wholly in the pod's directory, so they need no
/// teardown beyond that directory's.
#[derive(Debug)]
pub(super) struct BuiltIn;

#[async_impl]
impl VolumePlugin for BuiltIn {
    fn name(&self) -> &str {
        "built-in"
    }

    /// Takes every volume, so that `set_up` can name what is missing.
    fn supports(&self, _: VolumeSource<'_>) -> bool {
        true
    }

    async fn set_up(&self, context: &VolumeContext<'_>) -> io::Result<()> {
        let VolumeContext {
            pod,
            source,
            directory,
            fetched,
            refs,
            ..
        } = *context;
        let mut plan = plan(
            pod,
            source.volume,
            fetched,
            refs,
            &mut lock(context.pod_bytes),
        );

        // The pod names the agent's user by the machine's ID, which is another one in here.
        if let Ok(Plan::Files { files, .. }) = &mut plan
            && context.runtime.capabilities().fixed_host_user
            && pod_containers(pod).iter().all(is_host_program)
        {
            files.iter_mut().for_each(|file| file.owner = None);
        }

        let mut fs_group = fs_group(pod);
        let mut claimed = None;
        let mut volume_lock = None;
        if let Ok(Plan::Link {
            source: host,
            apply_fs_group,
        }) = &plan
        {
            let target = Path::new(&host.path);
            responsiveness::check(directory.env, directory.directories, target).await?;

            claimed = ClaimedVolume::new(source, host);
            if let Some(claimed) = &claimed {
                volume_lock = Some(sharing::lock_volume(directory.directories, target).await);
                check_claimed(context, claimed.clone()).await?;
            }
            if *apply_fs_group && let Some(group) = fs_group {
                fs_group = sharing::group_to_apply(context, target, group).await?;
            }
        }

        let setup = Setup {
            base: context.path.parent().unwrap_or(context.path).to_owned(),
            fs_group,
            may_mount: context.may_mount,
        };
        let must_share = setup.may_mount && propagation::is_needed(pod, source.volume);
        let name = source.volume.name.clone();
        let apply = move |pod_dir: &Path| {
            let _volume_lock = volume_lock;
            let warning = setup.apply(&name, plan)?;
            if let Some(claimed) = claimed {
                claimed.record(pod_dir, &name)?;
            }
            Ok(warning)
        };
        let warning = directory.run(apply).await?;
        lock(context.warnings).extend(warning);
        if must_share {
            let path = context.path.to_owned();
            directory.run(move |_| propagation::share(&path)).await?;
        }
        expose_local_volume(context).await
    }
}

/// Checks that the pod can have a claim's volume, before any file in it is changed.
async fn check_claimed(context: &VolumeContext<'_>, claimed: ClaimedVolume) -> io::Result<()> {
    if claimed.is_for_one_pod {
        sharing::check_only_user(context, claimed.clone()).await?;
    }
    let directory = context.directory;
    let Some(root) = directory.directories.root.clone() else {
        return Ok(());
    };
    directory.run(move |_| claimed.check_present(&root)).await
}

async fn expose_local_volume(context: &VolumeContext<'_>) -> io::Result<()> {
    let source = context.source;
    let spec = source.persistent_volume.and_then(|v| v.spec.as_ref());
    let is_local = spec.is_some_and(|spec| spec.local.is_some());
    if !is_local || !is_volume_used(context.pod, &source.volume.name) {
        return Ok(());
    }

    let link = context.path.to_owned();
    let at = layout::conventional(layout::LOCAL, source);
    let may_mount = context.may_mount;
    let expose = move |pod_dir: &Path| local::expose(&link, &pod_dir.join(at), may_mount);
    context.directory.run(expose).await
}

/// The desired content of a volume's path.
pub(super) enum Plan {
    Directory,
    HugePages {
        page_bytes: u64,
        size_bytes: Option<u64>,
    },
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

pub(super) fn plan(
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
            medium => Ok(Plan::HugePages {
                page_bytes: huge_page_size(pod, medium)?,
                size_bytes: empty_dir
                    .size_limit
                    .as_ref()
                    .and_then(whole)
                    .filter(|bytes| *bytes > 0)
                    .map(i64::unsigned_abs),
            }),
        };
    }
    if volume.image.is_some() {
        return Ok(Plan::Directory); // the mount point
    }
    if let Some(source) = &volume.host_path {
        return Ok(host_path(source));
    }
    if let Some(name) = claim_name(pod, volume) {
        let claim = volume.persistent_volume_claim.as_ref();
        let bound = fetched.claims.get(&name);
        let spec = bound.and_then(|v| v.spec.as_ref());
        let spec = spec.ok_or("its claim is not bound")?;
        let is_block = VolumeSource::new(volume, bound).is_block();
        if let Some(source) = &spec.host_path {
            if is_block {
                return Err("a hostPath volume cannot have volumeMode Block".to_owned());
            }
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
        let kind = if is_block { "BlockDevice" } else { "Directory" };
        return Ok(Plan::Link {
            source: HostPathVolumeSource {
                path: local.path.clone(),
                type_: Some(kind.to_owned()),
            },
            apply_fs_group: !is_block && claim.and_then(|c| c.read_only) != Some(true),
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
pub(super) fn memory_size(
    pod: &Pod,
    volume: &EmptyDirVolumeSource,
    refs: &References,
) -> Option<u64> {
    let limits = [
        volume.size_limit.as_ref().and_then(whole),
        qos::total_limit(pod, "memory").map(|limit| limit.to_whole()),
        refs.allocatable.get("memory").and_then(whole),
    ];
    let limits = limits.into_iter().flatten().filter(|bytes| *bytes > 0);
    limits.min().map(i64::unsigned_abs)
}

/// Returns the page size of the medium `HugePages` or `HugePages-<size>`. The pod must request it.
pub(super) fn huge_page_size(pod: &Pod, medium: &str) -> Result<u64, String> {
    let unknown = || format!("this node does not support the medium {medium:?}");
    let named = match medium.strip_prefix("HugePages").ok_or_else(unknown)? {
        "" => None,
        size => Some(qos::page_size(&format!("hugepages{size}")).ok_or_else(unknown)?),
    };
    let requests = capacity::requests(pod);
    let sizes = requests
        .iter()
        .filter(|(_, bytes)| **bytes > 0)
        .filter_map(|(name, _)| qos::page_size(name));
    match Vec::from_iter(sizes.filter(|size| named.is_none_or(|named| named == *size)))[..] {
        [size] => Ok(size),
        [] => Err(format!(
            "medium {medium}: the pod requests no such huge pages"
        )),
        _ => Err(format!(
            "medium {medium}: the pod requests several page sizes; name one, as in HugePages-2Mi"
        )),
    }
}

pub(super) fn fs_group(pod: &Pod) -> Option<FsGroup> {
    let security = pod.spec.as_ref()?.security_context.as_ref()?;
    Some(FsGroup {
        id: u32::try_from(security.fs_group?).ok()?,
        trust_root: security.fs_group_change_policy.as_deref() == Some("OnRootMismatch"),
    })
}

/// Returns whether a change of a file's group has failed for lack of a right. In a user
/// namespace, a group that is not mapped is invalid.
fn is_beyond_the_agent(error: &io::Error) -> bool {
    let may_give_any =
        Rights::probe().require(Right::Owners).is_ok() && MappedIds::read().is_none();
    let kinds = [io::ErrorKind::PermissionDenied, io::ErrorKind::InvalidInput];
    !may_give_any && kinds.contains(&error.kind())
}

/// The setup of one pod's volumes. Each step can be repeated after a kill at any point.
pub(super) struct Setup {
    pub(super) base: PathBuf,
    pub(super) fs_group: Option<FsGroup>,
    pub(super) may_mount: bool,
}

impl Setup {
    /// Sets up or updates a volume. One that cannot be updated keeps its files, with a warning.
    pub(super) fn apply(
        &self,
        name: &str,
        plan: Result<Plan, String>,
    ) -> io::Result<Option<Warning>> {
        let at = self.base.join(name);
        match plan
            .map_err(io::Error::other)
            .and_then(|plan| self.one(&at, plan))
        {
            Ok(limitation) => {
                Ok(limitation.map(|why| ("VolumeLimited", format!("Volume {name:?}: {why}"))))
            }
            Err(e) if !at.is_symlink() && atomic::current(&at).is_some() => Ok(Some((
                "FailedMount",
                format!("Unable to update volume {name:?}: {e}"),
            ))),
            Err(e) => Err(e),
        }
    }

    /// Sets up one volume. Returns a warning if a new volume is limited by the agent's missing
    /// privileges.
    fn one(&self, at: &Path, plan: Plan) -> io::Result<Option<&'static str>> {
        fs::create_dir_all(&self.base)?;
        let group = self.fs_group.map(|group| group.id);
        let setgid = if group.is_some() { 0o2000 } else { 0 };
        match plan {
            Plan::Directory => self.directory(at).map(|_| None),
            Plan::HugePages {
                page_bytes,
                size_bytes,
            } => {
                let attributes = Tmpfs {
                    mode: 0o777,
                    group,
                    size_bytes,
                };
                if self.may_mount && attributes.ensure_huge(at, page_bytes)? {
                    Ok(None)
                } else {
                    Err(io::Error::other(
                        "mounting huge pages needs the machine's CAP_SYS_ADMIN",
                    ))
                }
            }
            Plan::Memory { size_bytes } => {
                let mode = 0o1777 | setgid;
                let tmpfs = Tmpfs {
                    mode,
                    group,
                    size_bytes,
                };
                let on_disk = !(self.may_mount && tmpfs.ensure(at)?) && self.directory(at)?;
                Ok(on_disk
                    .then_some("it is on disk: the node may not mount a tmpfs (CAP_SYS_ADMIN)"))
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
    #[expect(clippy::disallowed_methods, reason = "moves a directory")]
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

    /// Links the volume to its host path. The link is created last, so `fsGroup` is applied at
    /// most once for each pod, and completely.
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
            Err(e) if is_beyond_the_agent(&e) => {
                Some("fsGroup was not applied: the node may not change those files (CAP_CHOWN)")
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
