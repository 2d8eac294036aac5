//! Removal of the mounts below a directory.
//!
//! If the root directory is also mounted at `/var/lib/kubelet`, each mount in it has a twin there.
//! The kernel removes a twin with its original only if it has no submounts, and one that stays
//! keeps the mount point from being deleted.

#[cfg(not(target_os = "linux"))]
use super::without_linux::detach as detach_here;
use crate::error::{Error, ErrorKind, Result};
use luthier_fstree::MountTable;
#[cfg(target_os = "linux")]
use nix::{
    errno::Errno,
    mount::{MntFlags, MsFlags, mount, umount2},
};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The maximum number of stacked mounts that are removed from one path.
const MAX_STACKED_MOUNTS: usize = 16;

/// Unmounts every volume, staged volume and subPath below a kubelet's [root directory](crate::Builder::root_dir).
///
/// Call it when the agent and its containers have stopped, and before deleting the directory, whose
/// removal would otherwise reach into the volumes. The content of memory volumes is lost; files on
/// disk stay. It blocks, is idempotent, and succeeds if the directory does not exist.
///
/// # Errors
/// [`ErrorKind::Disk`] if something is still mounted, with its path.
pub fn unmount_volumes(root_dir: &Path) -> Result<()> {
    // Drivers stage volumes below `plugins`.
    let results = ["pods", "plugins"].map(|name| below(&root_dir.join(name)));
    results
        .into_iter()
        .collect::<io::Result<()>>()
        .map_err(|e| {
            let subject = root_dir.display().to_string();
            Error::new(ErrorKind::Disk, "unmount the volumes in", subject).with_source(e)
        })
}

/// Unmounts everything strictly below `directory`.
pub(super) fn below(directory: &Path) -> io::Result<()> {
    let directory = match fs::canonicalize(directory) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    for _ in 0..=MAX_STACKED_MOUNTS {
        let table = MountTable::read()?;
        let mut points = outermost(&table, &directory);
        for twin in table.twins(&directory) {
            points.extend(outermost(&table, &twin));
        }
        if points.is_empty() {
            return Ok(());
        }
        for point in points {
            detach_here(&point).map_err(|e| {
                io::Error::new(e.kind(), format!("cannot unmount {}: {e}", point.display()))
            })?;
        }
    }
    let directory = directory.display();
    Err(io::Error::other(format!("mounts remain below {directory}")))
}

/// Detaches the mount at `point` with its submounts and twins. Does nothing if there is none.
#[cfg(target_os = "linux")]
pub(super) fn detach(point: &Path) -> io::Result<()> {
    detach_here(point)?;

    let parts = point.parent().zip(point.file_name());
    let Some((parent, name)) = parts.filter(|_| point.exists()) else {
        return Ok(());
    };
    let twins = MountTable::read()?.twins(&fs::canonicalize(parent)?);
    twins
        .iter()
        .try_for_each(|twin| detach_here(&twin.join(name)))
}

#[cfg(target_os = "linux")]
fn detach_here(point: &Path) -> io::Result<()> {
    // A recursive bind shares its submounts with their originals, which would be unmounted too.
    let none: Option<&str> = None;
    let flags = MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW;
    let detached = mount(none, point, none, MsFlags::MS_SLAVE | MsFlags::MS_REC, none)
        .and_then(|()| umount2(point, flags));
    match detached {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

/// Returns the mount points below `directory` that are not inside another of them.
fn outermost(table: &MountTable, directory: &Path) -> Vec<PathBuf> {
    let all = table.mounts().iter().map(|mount| &mount.point);
    let inside = all.filter(|point| point.starts_with(directory) && point.as_path() != directory);
    let mut points = Vec::from_iter(inside.cloned());
    points.sort();
    points.dedup_by(|inner, outer| inner.starts_with(outer));
    points
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_outermost_mounts_strictly_below_the_directory_are_listed() {
        let points = [
            "/",
            "/a\\040b",
            "/a\\040b/x/y",
            "/a\\040b/x-2",
            "/a\\040b/x",
            "/a\\040bc/z",
        ];
        let lines = points.map(|point| format!("1 2 0:3 / {point} rw - tmpfs tmpfs rw\n"));
        assert_eq!(
            outermost(
                &MountTable::parse(lines.concat().as_bytes()),
                Path::new("/a b")
            ),
            [Path::new("/a b/x"), Path::new("/a b/x-2")]
        );
    }
}
