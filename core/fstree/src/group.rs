//! Group ownership of a tree, for a pod's `fsGroup` (Kubernetes: pkg/volume/volume_linux.go).

use crate::{
    directory::{open_entry, path_of, set_mode},
    event::{Event, Next},
    walk::walk,
};
use nix::{
    fcntl::{AtFlags, OFlag, open},
    libc::{S_IFDIR, S_IFLNK, S_IFMT},
    sys::stat::{Mode, fstat, stat},
    unistd::{Gid, fchownat},
};
use std::{io, os::fd::OwnedFd, path::Path};

const FILE_BITS: u32 = 0o660;
const DIRECTORY_BITS: u32 = 0o2770;

/// Gives `root` and everything below it to `group`, with read and write access. New files inherit
/// the group. `root` itself may be a file, or a symbolic link, which is followed.
///
/// # Errors
/// Returns any file system error, and an error if a part of the tree could not be reached.
pub fn share_with_group(root: &Path, group: u32) -> io::Result<()> {
    let root = open(root, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    if fstat(&root)?.st_mode & S_IFMT == S_IFDIR {
        walk(&path_of(&root).join("."), |event| match event {
            Event::Found(entry) => {
                // Through a descriptor, because another pod may swap a link in for the name.
                if let Some(file) = open_entry(entry.parent(), entry.name(), OFlag::O_PATH)? {
                    share(&file, group)?;
                }
                Ok(Next::Continue)
            }
            Event::Left(_) => Ok(Next::Continue),
            Event::TooDeep(_) => Err(io::Error::other("directories are nested too deeply")),
            Event::Lost => Err(io::Error::other("the directory was moved meanwhile")),
        })?;
    }

    // Last, so that a shared root proves a finished walk.
    share(&root, group)
}

/// Returns whether the directory `root` itself is as [`share_with_group`] leaves it.
///
/// # Errors
/// Returns any file system error.
pub fn is_shared_with_group(root: &Path, group: u32) -> io::Result<bool> {
    let found = stat(root)?;
    Ok(found.st_gid == group && found.st_mode & DIRECTORY_BITS == DIRECTORY_BITS)
}

fn share(file: &OwnedFd, group: u32) -> io::Result<()> {
    let found = fstat(file)?;
    if found.st_gid != group {
        let group = Some(Gid::from_raw(group));
        fchownat(file, "", None, group, AtFlags::AT_EMPTY_PATH)?;
    }

    let bits = match found.st_mode & S_IFMT {
        S_IFLNK => return Ok(()),
        S_IFDIR => DIRECTORY_BITS,
        _ => FILE_BITS,
    };
    // A change of the group clears the setuid and setgid bits.
    if found.st_gid != group || found.st_mode & bits != bits {
        set_mode(file, found.st_mode & 0o7777 | bits)?;
    }
    Ok(())
}
