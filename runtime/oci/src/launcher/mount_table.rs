//! Reduces a temporary mount namespace to the mounts that one container needs.
//!
//! Each pod adds mounts to the node, and libcontainer parses the whole table several times for a
//! container. Without this step the time to start a node's pods grows with the square of their
//! number.

use super::rootfs::{attach, clone_tree};
use crate::spec::CGROUPS;
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    unistd::{chdir, pivot_root},
};
use std::{
    fs::{self, File},
    io,
    path::Path,
};

const SYSTEM_PATHS: [&str; 3] = ["/dev", "/proc", "/sys"];
/// The mount point of the new root. Any directory serves.
const NEW_ROOT: &str = "/proc";

/// Replaces the root directory by one that has only `paths` and the kernel's file systems, in
/// their usual places. Does nothing if a path is missing or has a symbolic link, which could lead
/// anywhere.
///
/// The caller must be in a [`MountNamespaceGuard`](super::rootfs::MountNamespaceGuard).
pub(super) fn reduce_to<'a>(paths: impl IntoIterator<Item = &'a Path>) -> io::Result<()> {
    // Some of the container's cgroups do not exist yet
    let mut paths: Vec<_> = paths
        .into_iter()
        .filter(|path| !path.starts_with(CGROUPS))
        .collect();
    paths.extend(SYSTEM_PATHS.map(Path::new));
    let is_plain = |path: &&Path| {
        path.parent().is_some() && path.canonicalize().is_ok_and(|real| real == *path)
    };
    if !paths.iter().all(is_plain) {
        return Ok(());
    }
    paths.sort();
    paths.dedup_by(|inner, outer| inner.starts_with(outer));
    let trees = paths.iter().map(|path| clone_tree(path).map(File::from));
    let trees: Vec<_> = trees.collect::<io::Result<_>>()?;
    let tmpfs = Some("tmpfs");
    mount(tmpfs, NEW_ROOT, tmpfs, MsFlags::empty(), Some("mode=755"))?;
    for (path, tree) in paths.iter().zip(trees) {
        let at = Path::new(NEW_ROOT).join(path.strip_prefix("/").unwrap_or(path));
        fs::create_dir_all(at.parent().unwrap_or(&at))?;
        if tree.metadata()?.is_dir() {
            fs::create_dir(&at)?;
        } else {
            drop(File::create(&at)?);
        }
        attach(&tree, &at)?;
    }
    chdir(NEW_ROOT)?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    Ok(chdir("/")?)
}
