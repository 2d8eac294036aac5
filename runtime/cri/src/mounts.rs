//! Looks up mount points, and mounts containerd's snapshots.

use crate::api::containerd::Mount;
use luthier_fstree::MountTable;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::{fs::File, io, os::fd::AsRawFd, path::Path};

/// The kernel cuts longer options off.
const MAX_OPTION_BYTES: usize = 4095;
const NONE: Option<&str> = None;

pub(crate) struct MountPoint {
    pub(crate) is_whole_tmpfs: bool,
}

/// Returns the topmost mount at `path`, if it is a mount point.
pub(crate) fn find(path: &Path) -> io::Result<Option<MountPoint>> {
    let path = match path.canonicalize() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    Ok(MountTable::read()?.at(&path).map(|mount| MountPoint {
        is_whole_tmpfs: mount.root == Path::new("/") && mount.file_system == "tmpfs",
    }))
}

/// Mounts the view of a snapshot read-only.
pub(crate) fn mount_view(view: &[Mount], target: &Path) -> io::Result<()> {
    let [
        Mount {
            kind,
            source,
            options,
        },
    ] = view
    else {
        return Err(io::Error::other(format!(
            "the snapshot needs {} mounts; only one is supported",
            view.len()
        )));
    };
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    if kind == "bind" {
        mount(Some(&**source), target, NONE, MsFlags::MS_BIND, NONE)?;
        let remounted = mount(
            NONE,
            target,
            NONE,
            flags | MsFlags::MS_BIND | MsFlags::MS_REMOUNT,
            NONE,
        );
        if remounted.is_err() {
            umount2(target, MntFlags::MNT_DETACH)?;
        }
        return Ok(remounted?);
    }
    let (mut layers, mut data) = (vec![], vec![]);
    for option in options {
        let Some(paths) = option.strip_prefix("lowerdir=") else {
            data.push(option.clone());
            continue;
        };
        // The paths of some fifty layers would exceed the limit.
        layers = paths
            .split(':')
            .map(File::open)
            .collect::<io::Result<_>>()?;
        let short = layers
            .iter()
            .map(|layer| format!("/proc/self/fd/{}", layer.as_raw_fd()));
        data.push(format!("lowerdir={}", Vec::from_iter(short).join(":")));
    }
    let data = data.join(",");
    if data.len() > MAX_OPTION_BYTES {
        return Err(io::Error::other(format!(
            "{} layers are too many for one mount",
            layers.len()
        )));
    }
    Ok(mount(
        Some(&**source),
        target,
        Some(&**kind),
        flags,
        Some(&*data),
    )?)
}
