//! Mounts for a program that otherwise has the host's files.
//!
//! They are made in a mount namespace of its own, so the host does not see them. A mount point that the host does not have
//! must not be made there either: the folder in which it is missing is then covered by an empty one, to which all that is
//! in it is bound back. What others put into that folder itself later is not seen; what they change further below is.

use crate::os;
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

/// A file or folder of the host, to be seen at another path too.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HostMount {
    pub(crate) from: PathBuf,
    pub(crate) to: PathBuf,
    pub(crate) read_only: bool,
    #[serde(default)]
    pub(crate) recursive_read_only: bool,
}

/// Gives this process a mount namespace of its own with these in it. `scratch` is an empty folder.
pub(super) fn enter(mounts: &[HostMount], scratch: &Path) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
    let mut covered = Vec::new();
    // Opened before any is mounted, since that may be in the way
    let sources = mounts.iter().map(|m| {
        // Opening a FIFO for reading would wait, and a socket cannot be opened
        let opened = open(&m.from, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty());
        let fail = |e| io::Error::other(format!("mount {}: {e}", m.from.display()));
        opened.map(fs::File::from).map_err(fail)
    });
    let sources = sources.collect::<io::Result<Vec<_>>>()?;
    for (m, source) in mounts.iter().zip(&sources) {
        put(m, source, scratch, &mut covered)
            .map_err(|e| io::Error::new(e.kind(), format!("mount at {}: {e}", m.to.display())))?;
    }
    Ok(())
}

fn put(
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

/// The path where something can be mounted so that it is seen at `wanted`. `covered` lists the folders that are ours.
fn mount_point(
    wanted: &Path,
    is_folder: bool,
    scratch: &Path,
    covered: &mut Vec<PathBuf>,
) -> io::Result<PathBuf> {
    match fs::metadata(wanted) {
        Ok(m) if m.is_dir() == is_folder => return fs::canonicalize(wanted),
        Ok(_) => {
            let why = "a file and a folder cannot be mounted on each other";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) => return Err(e),
    }
    let there = |p: &&Path| p.is_dir();
    let above = wanted.ancestors().skip(1).find(there);
    let above = above.unwrap_or(Path::new("/"));
    let missing = wanted.strip_prefix(above).unwrap_or(wanted);
    let above = fs::canonicalize(above)?;
    if !covered.contains(&above) {
        cover(&above, scratch)?;
        covered.push(above.clone());
    }
    let at = above.join(missing);
    let folders = if is_folder { Some(&*at) } else { at.parent() };
    if let Some(folders) = folders {
        fs::create_dir_all(folders)?;
        let new = folders.ancestors().take_while(|f| **f != above);
        covered.extend(new.map(Path::to_owned));
    }
    if !is_folder {
        // Never through a dangling link, which may lie in a volume
        fs::File::create_new(&at)?;
    }
    Ok(at)
}

/// Puts an empty folder over `folder`, and binds to it all that is there.
fn cover(folder: &Path, scratch: &Path) -> io::Result<()> {
    let is = fs::metadata(folder)?;
    let options = "size=16m,mode=755";
    mount(
        Some("luthier"),
        scratch,
        Some("tmpfs"),
        MsFlags::empty(),
        Some(options),
    )?;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let (from, to) = (entry.path(), scratch.join(entry.file_name()));
        let kind = entry.file_type()?;
        if kind.is_symlink() {
            symlink(fs::read_link(&from)?, &to)?;
            continue;
        }
        match kind.is_dir() {
            true => fs::create_dir(&to)?,
            false => drop(fs::File::create(&to)?),
        }
        mount(
            Some(&from),
            &to,
            NONE,
            MsFlags::MS_BIND | MsFlags::MS_REC,
            NONE,
        )?;
    }
    chown(scratch, Some(is.uid()), Some(is.gid()))?;
    fs::set_permissions(scratch, fs::Permissions::from_mode(is.mode() & 0o7777))?;
    if folder != Path::new("/") {
        return Ok(mount(Some(scratch), folder, NONE, MsFlags::MS_MOVE, NONE)?);
    }
    // Whoever is at the root does not see what is put over it, until he enters it. The old one stays mounted below, and with
    // it what was opened there.
    std::env::set_current_dir(scratch)?;
    mount(Some("."), "/", NONE, MsFlags::MS_MOVE, NONE)?;
    chroot(".")?;
    std::env::set_current_dir("/")
}
