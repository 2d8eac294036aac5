//! The traversal: depth first, without recursion, and without a list of any directory's entries.

use crate::{
    directory::{DIRECTORY, Directory, open_entry},
    event::{Entry, Event, Next},
};
use nix::{
    errno::Errno,
    fcntl::{AtFlags, open, openat},
    libc,
    sys::stat::{FileStat, Mode, fstat, fstatat},
};
use std::{
    ffi::OsStr,
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Path, PathBuf},
};

/// The number of the outermost levels that stay open, and also that of the innermost.
const OPEN_LEVELS: usize = 16;
/// The maximum number of levels. It bounds time as well as memory: in a bind mount or a Btrfs
/// subvolume, the kernel checks all ancestors at each lookup of `..`.
pub(crate) const MAX_DEPTH: usize = 1 << 15;

/// Calls `visit` for everything below the directory `root`, in the order of the file system.
///
/// Entries that are added, removed or renamed meanwhile may or may not be visited.
///
/// # Errors
/// Returns the first error of `visit` or of the file system, with the start of the entry's path.
/// It is an error if `root` is missing or a symbolic link.
pub fn walk(root: &Path, visit: impl FnMut(Event<'_>) -> io::Result<Next>) -> io::Result<()> {
    Walk::new(Resume::AfterEntry, MAX_DEPTH).run(root, visit)
}

/// Walks like [`walk`], and also through the file systems that are mounted below `root`.
///
/// # Errors
/// As [`walk`].
pub fn walk_across_mounts(
    root: &Path,
    visit: impl FnMut(Event<'_>) -> io::Result<Next>,
) -> io::Result<()> {
    let mut walk = Walk::new(Resume::AfterEntry, MAX_DEPTH);
    walk.enters_mounts = true;
    walk.run(root, visit)
}

impl Entry<'_> {
    /// Opens it as a directory. Returns `None` if it is none any more, or is not to be entered.
    fn open(&self, enters_mounts: bool) -> nix::Result<Option<OwnedFd>> {
        if !enters_mounts {
            return open_entry(self.parent, self.name(), DIRECTORY);
        }
        match openat(self.parent, self.name(), DIRECTORY, Mode::empty()) {
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(None),
            other => other.map(Some),
        }
    }

    /// Returns its own metadata, or `None` if it is gone.
    pub(crate) fn stat(&self) -> nix::Result<Option<FileStat>> {
        match fstatat(self.parent, self.name(), AtFlags::AT_SYMLINK_NOFOLLOW) {
            Err(Errno::ENOENT) => Ok(None),
            other => other.map(Some),
        }
    }
}

/// The place at which a walk continues in a directory that it has reopened.
#[derive(Clone, Copy)]
pub(crate) enum Resume {
    AfterEntry,
    /// For a visitor that removes every entry, which shifts the positions on overlayfs.
    AtStart,
}

pub(crate) struct Walk {
    resume: Resume,
    max_depth: usize,
    enters_mounts: bool,
    /// The directories from the root to the current one.
    levels: Vec<Level>,
    /// The path of the current directory, or of its entry during a visit.
    path: PathBuf,
}

struct Level {
    /// Device and inode.
    identity: (u64, u64),
    position: i64,
    open: Option<Box<Directory>>,
}

type Visitor<'a> = dyn FnMut(Event<'_>) -> io::Result<Next> + 'a;

impl Walk {
    pub(crate) fn new(resume: Resume, max_depth: usize) -> Self {
        Self {
            resume,
            max_depth,
            enters_mounts: false,
            levels: Vec::new(),
            path: PathBuf::new(),
        }
    }

    pub(crate) fn run(
        mut self,
        root: &Path,
        mut visit: impl FnMut(Event<'_>) -> io::Result<Next>,
    ) -> io::Result<()> {
        self.enter(open(root, DIRECTORY, Mode::empty())?)?;
        while self.step(&mut visit).map_err(|e| self.locate(e))? != Next::Stop {}
        Ok(())
    }

    /// Visits the next entry of the current directory, or leaves the directory.
    fn step(&mut self, visit: &mut Visitor<'_>) -> io::Result<Next> {
        let depth = self.levels.len();
        let Some(Level {
            open: Some(directory),
            position,
            ..
        }) = self.levels.last_mut()
        else {
            return self.leave(visit);
        };
        let Some(raw) = directory.read()? else {
            return self.leave(visit);
        };
        if matches!(raw.name, b"." | b"..") {
            return Ok(Next::Continue);
        }

        *position = raw.next_position;
        self.path.push(OsStr::from_bytes(raw.name));
        let kind = raw.kind;
        let mut entry = Entry {
            parent: directory.fd.as_fd(),
            path: &self.path,
            is_dir: kind == libc::DT_DIR,
        };
        if kind == libc::DT_UNKNOWN {
            let is_dir = |stat: FileStat| stat.st_mode & libc::S_IFMT == libc::S_IFDIR;
            entry.is_dir = entry.stat()?.is_some_and(is_dir);
        }

        let mut next = visit(Event::Found(entry))?;
        if next == Next::Continue && entry.is_dir {
            if depth > self.max_depth {
                next = visit(Event::TooDeep(entry))?;
            } else if let Some(child) = entry.open(self.enters_mounts)? {
                self.enter(child)?;
                return Ok(next);
            }
        }
        self.path.pop();
        Ok(next)
    }

    fn enter(&mut self, fd: OwnedFd) -> io::Result<()> {
        self.levels.push(Level {
            identity: identity(&fd)?,
            position: 0,
            open: Some(Directory::new(fd, 0)?),
        });

        let depth = self.levels.len();
        if depth > 2 * OPEN_LEVELS {
            self.levels[depth - OPEN_LEVELS - 1].open = None;
        }
        Ok(())
    }

    fn leave(&mut self, visit: &mut Visitor<'_>) -> io::Result<Next> {
        let child = self.levels.pop().and_then(|level| level.open);
        let Some(parent) = self.levels.last_mut() else {
            return Ok(Next::Stop);
        };
        if let Some(child) = child.filter(|_| parent.open.is_none()) {
            parent.reopen(&child, self.resume)?;
        }

        let next = visit(match &parent.open {
            Some(directory) => Event::Left(Entry {
                parent: directory.fd.as_fd(),
                path: &self.path,
                is_dir: true,
            }),
            None => Event::Lost,
        })?;
        self.path.pop();
        Ok(next)
    }

    /// Adds the current path to an error. A pod chose it, so it is cut and escaped.
    fn locate(&self, error: io::Error) -> io::Error {
        let path = format!("{:.200}", Path::new(".").join(&self.path).to_string_lossy());
        io::Error::new(error.kind(), format!("{path:?}: {error}"))
    }
}

impl Level {
    /// Opens the directory again, unless `child` is no longer in it: `..` could then be anywhere.
    fn reopen(&mut self, child: &Directory, resume: Resume) -> io::Result<()> {
        let above = match openat(&child.fd, "..", DIRECTORY, Mode::empty()) {
            Err(Errno::ENOENT) => return Ok(()),
            other => other?,
        };
        if identity(&above)? == self.identity {
            let position = match resume {
                Resume::AfterEntry => self.position,
                Resume::AtStart => 0,
            };
            self.open = Some(Directory::new(above, position)?);
        }
        Ok(())
    }
}

fn identity(fd: &OwnedFd) -> nix::Result<(u64, u64)> {
    fstat(fd).map(|stat| (stat.st_dev, stat.st_ino))
}
