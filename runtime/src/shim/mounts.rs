//! Volume mounts for host programs.
//!
//! They are created in a private mount namespace, so the host does not see them. A missing mount
//! point must not be created on the host either. Instead, its nearest existing ancestor is covered
//! with a tmpfs, into which all the ancestor's entries are bind-mounted. Entries that the host
//! later adds to that directory are not visible; changes further down are.

use crate::{MappedIds, os};
use nix::{
    fcntl::{OFlag, open},
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
    sys::{stat::Mode, statvfs::statvfs},
    unistd::chroot,
};
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    os::{
        fd::AsRawFd,
        unix::fs::{MetadataExt, PermissionsExt, chown, symlink},
    },
    path::{Path, PathBuf},
};

const NONE: Option<&str> = None;

/// A bind mount of a host file or directory at another path.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HostMount {
    pub(crate) from: PathBuf,
    pub(crate) to: PathBuf,
    pub(crate) read_only: bool,
    #[serde(default)]
    pub(crate) recursive_read_only: bool,
}

/// Moves this process into a new mount namespace with `mounts`. `scratch` must be an empty
/// directory.
pub(super) fn enter(mounts: &[HostMount], scratch: &Path) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
    let mut covered = Vec::new();
    // All sources are opened first, because an earlier mount may hide a later source
    let sources = mounts.iter().map(|m| {
        // Opening a FIFO for reading would wait, and a socket cannot be opened
        let opened = open(&m.from, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty());
        let fail = |e| io::Error::other(format!("mount {}: {e}", m.from.display()));
        opened.map(fs::File::from).map_err(fail)
    });
    let sources = sources.collect::<io::Result<Vec<_>>>()?;
    for (m, source) in mounts.iter().zip(&sources) {
        mount_one(m, source, scratch, &mut covered)
            .map_err(|e| io::Error::new(e.kind(), format!("mount at {}: {e}", m.to.display())))?;
    }
    Ok(())
}

fn mount_one(
    m: &HostMount,
    source: &fs::File,
    scratch: &Path,
    covered: &mut Vec<PathBuf>,
) -> io::Result<()> {
    let at = mount_point(&m.to, source.metadata()?.is_dir(), scratch, covered)?;
    let from = PathBuf::from(format!("/proc/self/fd/{}", source.as_raw_fd()));
    mount(
        Some(&from),
        &at,
        NONE,
        MsFlags::MS_BIND | MsFlags::MS_REC,
        NONE,
    )?;
    if m.recursive_read_only {
        os::set_read_only_recursively(&at)?;
    } else if m.read_only {
        // A remount clears the flags that it does not repeat
        let kept = MsFlags::from_bits_truncate(statvfs(&at)?.flags().bits())
            & (MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC);
        let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY | kept;
        mount(NONE, &at, NONE, flags, NONE)?;
    }
    Ok(())
}

/// Returns the real path of the mount point for `wanted`, creating it if it is missing. `covered`
/// lists the directories that are private to this namespace.
fn mount_point(
    wanted: &Path,
    is_dir: bool,
    scratch: &Path,
    covered: &mut Vec<PathBuf>,
) -> io::Result<PathBuf> {
    match fs::metadata(wanted) {
        Ok(m) if m.is_dir() == is_dir => return fs::canonicalize(wanted),
        Ok(_) => {
            let why = "cannot mount a file on a directory, or a directory on a file";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) => return Err(e),
    }
    let exists = |p: &&Path| p.is_dir();
    let ancestor = wanted.ancestors().skip(1).find(exists);
    let ancestor = ancestor.unwrap_or(Path::new("/"));
    let missing = wanted.strip_prefix(ancestor).unwrap_or(wanted);
    let ancestor = fs::canonicalize(ancestor)?;
    if !covered.contains(&ancestor) {
        cover(&ancestor, scratch)?;
        covered.push(ancestor.clone());
    }
    let at = ancestor.join(missing);
    let directories = if is_dir { Some(&*at) } else { at.parent() };
    if let Some(directories) = directories {
        fs::create_dir_all(directories)?;
        let new = directories.ancestors().take_while(|f| **f != ancestor);
        covered.extend(new.map(Path::to_owned));
    }
    if !is_dir {
        // Never through a dangling link, which may lie in a volume
        fs::File::create_new(&at)?;
    }
    Ok(at)
}

/// Covers `directory` with a tmpfs that has bind mounts of all its entries.
fn cover(directory: &Path, scratch: &Path) -> io::Result<()> {
    let metadata = fs::metadata(directory)?;
    let options = "size=16m,mode=755";
    mount(
        Some("luthier"),
        scratch,
        Some("tmpfs"),
        MsFlags::empty(),
        Some(options),
    )?;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let (from, to) = (entry.path(), scratch.join(entry.file_name()));
        let kind = entry.file_type()?;
        if kind.is_symlink() {
            symlink(fs::read_link(&from)?, &to)?;
            continue;
        }
        if kind.is_dir() {
            fs::create_dir(&to)?;
        } else {
            drop(fs::File::create(&to)?);
        }
        mount(
            Some(&from),
            &to,
            NONE,
            MsFlags::MS_BIND | MsFlags::MS_REC,
            NONE,
        )?;
    }
    // The machine's root, which owns most directories, has no ID in a user namespace
    let (uid, gid) = (metadata.uid(), metadata.gid());
    if MappedIds::read().is_none_or(|ids| ids.has_user(uid) && ids.has_group(gid)) {
        chown(scratch, Some(uid), Some(gid))?;
    }
    fs::set_permissions(
        scratch,
        fs::Permissions::from_mode(metadata.mode() & 0o7777),
    )?;
    if directory != Path::new("/") {
        return Ok(mount(
            Some(scratch),
            directory,
            NONE,
            MsFlags::MS_MOVE,
            NONE,
        )?);
    }
    // A mount over the root becomes visible only after a chroot into it. The old root stays mounted
    // underneath, so the opened sources remain valid.
    std::env::set_current_dir(scratch)?;
    mount(Some("."), "/", NONE, MsFlags::MS_MOVE, NONE)?;
    chroot(".")?;
    std::env::set_current_dir("/")
}
