//! Opens and creates directories as if a given directory were the root of the file system. The
//! kernel resolves the paths, so a running container cannot lead them out by changing a link.

use nix::{
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, openat2},
    sys::stat::{Mode, mkdirat},
};
use std::{
    io::{self, ErrorKind},
    os::fd::OwnedFd,
    path::{Component, Path, PathBuf},
};

/// openat2(2) asks for a retry when any mount or rename on the machine races with a `..`.
const MAX_ATTEMPTS: usize = 64;

/// Creates a directory and its parents.
pub(crate) fn create_dir_in_root(root: &Path, path: &Path) -> io::Result<()> {
    let is_step =
        |part: &Component<'_>| matches!(part, Component::Normal(_) | Component::ParentDir);
    let parts = path.components().filter(is_step);
    let path: PathBuf = parts.collect();
    // A volume may be a FIFO, whose opening would wait
    let flags = OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let root = nix::fcntl::open(root, flags, Mode::empty())?;
    match open_directory(&root, &path) {
        Err(e) if e.kind() == ErrorKind::NotFound => {}
        other => return other.map(drop),
    }

    let mut at = PathBuf::new();
    for part in &path {
        let parent = open_directory(&root, &at)?;
        at.push(part);
        match mkdirat(&parent, part, Mode::from_bits_truncate(0o755)) {
            Ok(()) | Err(Errno::EEXIST) => {}
            Err(e) => return Err(e.into()),
        }
    }
    open_directory(&root, &at).map(drop)
}

/// Returns whether `path` is a directory below `root`, with no symbolic link on the way.
pub(crate) fn is_plain_directory(root: &OwnedFd, path: &Path) -> bool {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    openat2(root, &Path::new(".").join(path), how).is_ok()
}

fn open_directory(root: &OwnedFd, path: &Path) -> io::Result<OwnedFd> {
    let path = Path::new(".").join(path);
    let how = OpenHow::new()
        .flags(OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let mut attempts = (0..MAX_ATTEMPTS).map(|_| openat2(root, &path, how));
    let opened = attempts.find(|result| !matches!(result, Err(Errno::EAGAIN)));
    Ok(opened.unwrap_or(Err(Errno::EAGAIN))?)
}
