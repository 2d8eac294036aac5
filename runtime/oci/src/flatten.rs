//! Merges layers by copying, for machines without overlayfs.

use crate::attributes;
use nix::{
    sys::{
        stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat},
        time::TimeSpec,
    },
    unistd::{Gid, Uid, fchownat},
};
use std::{
    fs::{self, Metadata},
    io,
    os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, symlink},
    path::Path,
};

/// Copies an unpacked layer over the content of `root`.
///
/// `root` and `layer` must be directories, not links. The recursion preserves this.
pub(crate) fn apply(layer: &Path, root: &Path) -> io::Result<()> {
    if attributes::get(layer, c"trusted.overlay.opaque").is_some_and(|v| v == b"y") {
        for entry in fs::read_dir(root)? {
            remove(&entry?.path())?;
        }
    }
    for entry in fs::read_dir(layer)? {
        let entry = entry?;
        let (from, to) = (entry.path(), root.join(entry.file_name()));
        let metadata = entry.metadata()?;
        let existing = fs::symlink_metadata(&to).ok();
        if metadata.is_dir() {
            if !existing.as_ref().is_some_and(Metadata::is_dir) {
                remove(&to)?;
                fs::create_dir(&to)?;
            }
            apply(&from, &to)?;
        } else {
            if existing.is_some() {
                remove(&to)?;
            }
            if metadata.file_type().is_char_device() && metadata.rdev() == 0 {
                // An overlayfs whiteout, which marks a deleted entry
                continue;
            }
            copy(&from, &to, &metadata)?;
        }
        copy_metadata(&from, &to, &metadata)?;
    }
    Ok(())
}

fn copy(from: &Path, to: &Path, metadata: &Metadata) -> io::Result<()> {
    if metadata.is_symlink() {
        return symlink(fs::read_link(from)?, to);
    }
    if metadata.is_file() {
        return fs::copy(from, to).map(drop);
    }
    let kind = SFlag::from_bits_truncate(metadata.mode());
    Ok(mknod(to, kind, Mode::S_IRWXU, metadata.rdev())?)
}

/// Copies the owner, mode, modification time and file capabilities of `from` to `to`.
fn copy_metadata(from: &Path, to: &Path, metadata: &Metadata) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(metadata.uid()), Gid::from_raw(metadata.gid()));
    let no_follow = nix::fcntl::AtFlags::AT_SYMLINK_NOFOLLOW;
    fchownat(nix::fcntl::AT_FDCWD, to, Some(uid), Some(gid), no_follow)?;
    if !metadata.is_symlink() {
        fs::set_permissions(to, fs::Permissions::from_mode(metadata.mode() & 0o7777))?;
    }
    if let Some(capabilities) = attributes::get(from, c"security.capability") {
        attributes::set(to, c"security.capability", &capabilities)?;
    }
    let time = TimeSpec::new(metadata.mtime(), metadata.mtime_nsec());
    let flag = UtimensatFlags::NoFollowSymlink;
    Ok(utimensat(nix::fcntl::AT_FDCWD, to, &time, &time, flag)?)
}

fn remove(path: &Path) -> io::Result<()> {
    let done = match fs::symlink_metadata(path) {
        Ok(m) if m.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(e) => Err(e),
    };
    match done {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}
