//! The groups below a cgroup. A container that may write to its cgroup chooses their depth.

use luthier_fstree::{Event, Next, walk};
use nix::{
    errno::Errno,
    fcntl::{AT_FDCWD, OFlag, openat},
    sys::stat::Mode,
    unistd::{UnlinkatFlags, unlinkat},
};
use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    os::{fd::BorrowedFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
};

/// Adds the PIDs of the processes in `dir` and below.
pub(super) fn members(dir: &Path, found: &mut Vec<i32>) {
    found.extend(own_members(AT_FDCWD, dir));
    if is_leaf(dir) {
        return;
    }

    let walked = walk(dir, |event| {
        if let Event::Found(entry) = event
            && entry.is_dir()
        {
            found.extend(own_members(entry.parent(), entry.name().as_ref()));
        }
        Ok(Next::Continue)
    });
    if let Err(error) = unless_missing(walked) {
        tracing::warn!(cgroup = %dir.display(), %error, "cannot list all processes");
    }
}

/// Returns the groups directly below `dir`.
pub(super) fn children(dir: &Path) -> Vec<PathBuf> {
    if is_leaf(dir) {
        return Vec::new();
    }
    let all = fs::read_dir(dir).into_iter().flatten().flatten();
    let directories = all.filter(|child| child.file_type().is_ok_and(|t| t.is_dir()));
    directories.map(|child| child.path()).collect()
}

/// Removes `dir` and the groups below it. Their files cannot be unlinked, and go with them.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    if !is_leaf(dir) {
        unless_missing(walk(dir, |event| {
            let Event::Left(entry) = event else {
                return Ok(Next::Continue);
            };
            match unlinkat(entry.parent(), entry.name(), UnlinkatFlags::RemoveDir) {
                Ok(()) | Err(Errno::ENOENT) => Ok(Next::Continue),
                Err(e) => Err(e.into()),
            }
        }))?;
    }
    unless_missing(fs::remove_dir(dir))
}

fn own_members(parent: BorrowedFd<'_>, group: &Path) -> Vec<i32> {
    let path = group.join("cgroup.procs");
    let read = || {
        let file = openat(parent, &path, OFlag::O_CLOEXEC, Mode::empty())?;
        io::read_to_string(File::from(file))
    };
    // The read fails for a group that is gone, and for one that has only threads
    let procs = read().unwrap_or_default();
    procs.lines().filter_map(|pid| pid.parse().ok()).collect()
}

/// A leaf has two links. Listing its dozens of files would take far longer.
fn is_leaf(dir: &Path) -> bool {
    !fs::metadata(dir).is_ok_and(|metadata| metadata.nlink() != 2)
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
