//! The entry of a `local` PersistentVolume in `volumes` or `volumeDevices`.
//!
//! Containers get the host path itself. The entry is for backup agents, which mount only the
//! directory of all pods, so a link would lead them nowhere.
//!
//! The mount is read-only in the root directory, so that deleting that directory cannot empty the
//! volume. Its copy in `/var/lib/kubelet`, to which backups are restored, stays writable.
//!
//! Source: `pkg/volume/local/local.go`.

#[cfg(not(target_os = "linux"))]
use super::without_linux::{bind_directory, protect};
#[cfg(target_os = "linux")]
use nix::{
    errno::Errno,
    mount::{MsFlags, mount},
};
use std::{fs, io, os::unix::fs::symlink, path::Path};

/// Shows `target` at `at`: a directory as a bind mount if possible, anything else as a link.
/// Idempotent, and restores the mount after a reboot.
pub(super) fn expose(target: &Path, at: &Path, may_mount: bool) -> io::Result<()> {
    if let Ok(shown) = fs::read_link(at) {
        if shown == fs::canonicalize(target)? {
            return Ok(());
        }
        fs::remove_file(at)?;
    }
    if luthier_fstree::is_mount_point(at)? {
        return protect(at);
    }

    let parent = at.parent().unwrap_or(at);
    fs::create_dir_all(parent)?;

    // A volume that contains the pod's directory would receive a copy of every later mount.
    let target = fs::canonicalize(target)?;
    let is_outside = !fs::canonicalize(parent)?.starts_with(&target);
    if may_mount && is_outside && target.is_dir() {
        fs::create_dir_all(at)?;
        if bind_directory(&target, at)? {
            return protect(at);
        }
    }
    if at.is_dir() {
        // In a copy of a running node's root directory, it holds duplicates of the volume's files.
        luthier_fstree::remove(at)?;
    }
    symlink(target, at)
}

/// Makes a mount read-only. That does not propagate to its copies.
#[cfg(target_os = "linux")]
fn protect(at: &Path) -> io::Result<()> {
    // A user namespace may not drop these flags, and may always add them.
    let kept = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | kept;
    let none: Option<&str> = None;
    Ok(mount(none, at, none, flags, none)?)
}

/// Returns false if this process may not mount `target`.
#[cfg(target_os = "linux")]
fn bind_directory(target: &Path, at: &Path) -> io::Result<bool> {
    let none: Option<&str> = None;
    match mount(Some(target), at, none, MsFlags::MS_BIND, none) {
        Ok(()) => Ok(true),
        // In a user namespace, a directory with submounts gives EINVAL.
        Err(Errno::EPERM | Errno::EACCES | Errno::EINVAL) => Ok(false),
        Err(e) => Err(e.into()),
    }
}
