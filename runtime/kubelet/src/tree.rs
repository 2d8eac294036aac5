//! Walks of directory trees that containers can write to, and may be changing meanwhile.
//!
//! A walk is relative to open directories, follows no symbolic link, enters no mount and opens
//! nothing but directories. It does not recurse, so depth costs neither stack nor descriptors.

use nix::{
    dir::Dir,
    errno::Errno,
    fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, open, openat, openat2},
    sys::stat::{FchmodatFlags, FileStat, Mode, SFlag, fchmodat, fstat, fstatat},
    unistd::{UnlinkatFlags, geteuid, unlinkat},
};
use std::{
    collections::BTreeSet,
    ffi::{CStr, CString},
    fs,
    io::{self, Read, Seek, SeekFrom},
    ops::{Add, ControlFlow},
    os::{fd::OwnedFd, unix::fs::OpenOptionsExt},
    path::Path,
};

/// The levels that stay open during a walk. Deeper ones are reopened through `..`.
const OPEN_LEVELS: usize = 32;
const DIRECTORY: OFlag = OFlag::O_DIRECTORY
    .union(OFlag::O_NOFOLLOW)
    .union(OFlag::O_CLOEXEC);

/// An amount of storage.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) bytes: u64,
    pub(crate) inodes: u64,
}

impl Usage {
    pub(crate) fn of_file(file: &fs::Metadata) -> Self {
        Self {
            bytes: file.len(),
            inodes: 1,
        }
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            inodes: self.inodes.saturating_add(other.inodes),
        }
    }
}

/// Returns the storage allocated below `root`. The walk stops once it has passed `limit` bytes. A
/// missing directory uses none.
pub(crate) fn usage(root: &Path, limit: u64) -> io::Result<Usage> {
    let (mut sum, mut linked) = (Usage::default(), BTreeSet::new());
    let count = |_: &OwnedFd, _: &CStr, stat: &FileStat| {
        if is_dir(stat) || stat.st_nlink < 2 || linked.insert(stat.st_ino) {
            let bytes = stat.st_blocks as u64 * 512;
            sum = sum + Usage { bytes, inodes: 1 };
        }
        Ok(match sum.bytes > limit {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        })
    };
    walk(root, count, |_, _| Ok(()))?;
    Ok(sum)
}

/// Returns whether something is mounted on the directory `path`.
pub(crate) fn is_mount_point(path: &Path) -> io::Result<bool> {
    let (Some(parent), Some(name), true) = (path.parent(), path.file_name(), path.is_dir()) else {
        return Ok(false);
    };
    let parent = open(parent, DIRECTORY, Mode::empty())?;
    Ok(open_subdirectory(&parent, &CString::new(name.as_encoded_bytes())?)?.is_none())
}

/// Removes `path` and everything below it. A missing path is no error; a mount below it is one.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Ok(found) if !found.is_dir() => return fs::remove_file(path),
        other => other?,
    };
    let unlink = |dir: &OwnedFd, name: &CStr, flags| match unlinkat(dir, name, flags) {
        Err(Errno::ENOENT) => Ok(()),
        other => other,
    };
    let visit = |dir: &OwnedFd, name: &CStr, stat: &FileStat| {
        if !is_dir(stat) {
            unlink(dir, name, UnlinkatFlags::NoRemoveDir)?;
        } else if stat.st_mode & 0o700 != 0o700 && !geteuid().is_root() {
            // Without root, containers run as the agent's user, so a swapped link gains nothing.
            fchmodat(dir, name, Mode::S_IRWXU, FchmodatFlags::FollowSymlink)?;
        }
        Ok(ControlFlow::Continue(()))
    };
    walk(path, visit, |dir, name| {
        unlink(dir, name, UnlinkatFlags::RemoveDir)
    })?;
    fs::remove_dir(path)
}

/// Opens a regular file for reading, without following a link or blocking on a FIFO.
pub(crate) fn open_regular(path: &Path) -> io::Result<fs::File> {
    let flags = (OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK).bits();
    let mut options = fs::OpenOptions::new();
    let file = options.read(true).custom_flags(flags).open(path)?;
    match file.metadata()?.is_file() {
        true => Ok(file),
        false => Err(io::Error::other("it is not a regular file")),
    }
}

/// Reads the last `limit` bytes of a [regular file](open_regular).
pub(crate) fn read_end(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let mut file = open_regular(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(limit)))?;
    let mut bytes = Vec::new();
    file.take(limit).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns whether `path` is a regular file with exactly this content.
pub(crate) fn has_content(path: &Path, content: &[u8]) -> bool {
    read_end(path, content.len() as u64 + 1).is_ok_and(|found| found == content)
}

/// A directory on the way from the root to the current one.
struct Level {
    name: CString,
    /// Device and inode.
    id: (u64, u64),
    /// `None` below [`OPEN_LEVELS`] while a subdirectory is walked.
    fd: Option<OwnedFd>,
    subdirectories: Vec<CString>,
}

/// Calls `visit` for each entry, and `leave` for each directory after its entries.
fn walk(
    root: &Path,
    mut visit: impl FnMut(&OwnedFd, &CStr, &FileStat) -> nix::Result<ControlFlow<()>>,
    mut leave: impl FnMut(&OwnedFd, &CStr) -> nix::Result<()>,
) -> io::Result<()> {
    let mut next = match open(root, DIRECTORY, Mode::empty()) {
        Err(Errno::ENOENT) => None,
        other => Some((CString::default(), other?)),
    };
    let mut levels: Vec<Level> = Vec::new();
    loop {
        if let Some((name, fd)) = next.take() {
            let mut subdirectories = Vec::new();
            for entry in Dir::from_fd(fd.try_clone()?)? {
                let entry = entry?;
                let name = entry.file_name();
                if name == c"." || name == c".." {
                    continue;
                }
                let stat = match fstatat(&fd, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
                    Err(Errno::ENOENT) => continue,
                    other => other?,
                };
                if visit(&fd, name, &stat)?.is_break() {
                    return Ok(());
                }
                if is_dir(&stat) {
                    subdirectories.push(name.to_owned());
                }
            }
            if let Some(parent) = levels.iter_mut().skip(OPEN_LEVELS).next_back() {
                parent.fd = None;
            }
            levels.push(Level {
                name,
                id: identity(&fd)?,
                fd: Some(fd),
                subdirectories,
            });
        }
        let Some(level) = levels.last_mut() else {
            return Ok(());
        };
        let Some(fd) = &level.fd else {
            // It cannot be reopened, because a directory below it was moved.
            levels.pop();
            continue;
        };
        if let Some(name) = level.subdirectories.pop() {
            next = open_subdirectory(fd, &name)?.map(|child| (name, child));
            continue;
        }
        let done = levels.pop();
        if let (
            Some(Level {
                name, fd: Some(fd), ..
            }),
            Some(parent),
        ) = (done, levels.last_mut())
        {
            if parent.fd.is_none() {
                let above = openat(&fd, c"..", DIRECTORY, Mode::empty()).ok();
                parent.fd = above.filter(|above| identity(above) == Ok(parent.id));
            }
            if let Some(parent) = &parent.fd {
                leave(parent, &name)?;
            }
        }
    }
}

/// Returns `None` for a mount point, and for an entry that is no longer a directory.
fn open_subdirectory(dir: &OwnedFd, name: &CStr) -> nix::Result<Option<OwnedFd>> {
    let how = OpenHow::new()
        .flags(DIRECTORY)
        .resolve(ResolveFlag::RESOLVE_NO_XDEV);
    let opened = match openat2(dir, name, how) {
        // Before Linux 5.6, a mount can only be detected by its different device.
        Err(Errno::ENOSYS) => openat(dir, name, DIRECTORY, Mode::empty()).and_then(|child| {
            let is_same_device = identity(&child)?.0 == identity(dir)?.0;
            is_same_device.then_some(child).ok_or(Errno::EXDEV)
        }),
        other => other,
    };
    match opened {
        Err(Errno::EXDEV | Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(None),
        other => other.map(Some),
    }
}

fn identity(fd: &OwnedFd) -> nix::Result<(u64, u64)> {
    fstat(fd).map(|stat| (stat.st_dev, stat.st_ino))
}

fn is_dir(stat: &FileStat) -> bool {
    SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT == SFlag::S_IFDIR
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::{
        mount::{MntFlags, MsFlags, mount, umount2},
        sys::stat::mkdirat,
        unistd::mkfifo,
    };
    use std::{io::Write, os::unix::fs::symlink};

    const MIB: u64 = 1 << 20;

    #[test]
    fn tree_deeper_than_any_stack_is_measured_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("v");
        fs::create_dir(&root).unwrap();
        let mut at = open(&root, DIRECTORY, Mode::empty()).unwrap();
        for depth in 0..5000 {
            if depth % 1000 == 999 {
                mkdirat(&at, "sibling", Mode::S_IRWXU).unwrap();
            }
            mkdirat(&at, "d", Mode::S_IRWXU).unwrap();
            at = openat(&at, "d", DIRECTORY, Mode::empty()).unwrap();
        }
        let before = usage(&root, u64::MAX).unwrap().bytes;
        let file = openat(&at, "f", OFlag::O_CREAT | OFlag::O_WRONLY, Mode::S_IRWXU).unwrap();
        let mut file = fs::File::from(file);
        file.write_all(&[1; MIB as usize]).unwrap();
        assert!(usage(&root, u64::MAX).unwrap().bytes >= before + MIB);
        remove(&root).unwrap();
        assert!(!root.exists());
    }

    #[test]
    fn walks_follow_no_link_open_no_fifo_and_count_a_file_once() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir_all(at("v/sub")).unwrap();
        fs::create_dir(at("outside")).unwrap();
        fs::write(at("outside/canary"), vec![1; 4 * MIB as usize]).unwrap();
        fs::write(at("v/sub/file"), vec![1; MIB as usize]).unwrap();
        fs::hard_link(at("v/sub/file"), at("v/again")).unwrap();
        fs::File::create(at("v/sparse"))
            .unwrap()
            .set_len(100 * MIB)
            .unwrap();
        symlink(at("outside"), at("v/link")).unwrap();
        symlink(at("outside/canary"), at("v/to-file")).unwrap();
        mkfifo(&at("v/fifo"), Mode::S_IRWXU).unwrap();

        let used = usage(&at("v"), u64::MAX).unwrap().bytes;
        assert!((MIB..2 * MIB).contains(&used), "{used}");
        assert!(read_end(&at("v/fifo"), 1).is_err() && read_end(&at("v/to-file"), 1).is_err());
        assert!(!has_content(&at("v/sparse"), &[0; 8]));
        remove(&at("v")).unwrap();
        assert!(!at("v").exists() && at("outside/canary").exists());
    }

    #[test]
    fn walks_do_not_enter_a_bind_mount() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir_all(at("v/point")).unwrap();
        fs::create_dir(at("outside")).unwrap();
        fs::write(at("outside/canary"), vec![1; MIB as usize]).unwrap();
        let (none, point) = (None::<&str>, at("v/point"));
        if mount(Some(&at("outside")), &point, none, MsFlags::MS_BIND, none).is_err() {
            eprintln!("SKIPPED walks beside a mount: mounting needs root");
            return;
        }
        let (used, removed) = (usage(&at("v"), u64::MAX), remove(&at("v")));
        umount2(&point, MntFlags::MNT_DETACH).unwrap();
        assert!(used.unwrap().bytes < MIB && removed.is_err());
        assert!(at("outside/canary").exists());
    }
}
