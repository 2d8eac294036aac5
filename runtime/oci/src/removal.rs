//! Removes what a container has written.
//!
//! `fs::remove_dir_all` takes a stack frame and a descriptor for each level, and a container
//! chooses the depth.

use nix::{
    dir::Dir,
    errno::Errno,
    fcntl::{OFlag, renameat},
    sys::stat::Mode,
    unistd::{UnlinkatFlags, unlinkat},
};
use std::{
    ffi::CStr,
    fs, io,
    os::fd::{AsFd, BorrowedFd},
    path::Path,
};

/// Directories below this depth are moved to the top, and removed by a later pass.
const MAX_DEPTH: u32 = 32;
const FLAGS: OFlag = OFlag::O_DIRECTORY
    .union(OFlag::O_NOFOLLOW)
    .union(OFlag::O_CLOEXEC);

/// Removes a directory of any depth. No link is followed.
pub(crate) fn remove_tree(path: &Path) -> io::Result<()> {
    let top = nix::fcntl::open(path, FLAGS, Mode::empty())?;
    let mut removal = Removal {
        top: top.as_fd(),
        moves: 0,
    };
    loop {
        let before = removal.moves;
        removal.empty(top.as_fd(), c".", 0)?;
        if removal.moves == before {
            return fs::remove_dir(path);
        }
    }
}

struct Removal<'a> {
    top: BorrowedFd<'a>,
    moves: u64,
}

impl Removal<'_> {
    fn empty(&mut self, parent: BorrowedFd<'_>, name: &CStr, depth: u32) -> io::Result<()> {
        let mut entries = Dir::openat(parent, name, FLAGS, Mode::empty())?;
        let directory = entries.as_fd().try_clone_to_owned()?;
        for entry in entries.iter() {
            let entry = entry?;
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            match unlinkat(&directory, name, UnlinkatFlags::NoRemoveDir) {
                Err(Errno::EISDIR) if depth == MAX_DEPTH => {
                    self.move_up(directory.as_fd(), name)?;
                }
                Err(Errno::EISDIR) => {
                    self.empty(directory.as_fd(), name, depth + 1)?;
                    unlinkat(&directory, name, UnlinkatFlags::RemoveDir)?;
                }
                Ok(()) | Err(Errno::ENOENT) => {}
                Err(e) => return Err(e.into()),
            }
        }
        Ok(())
    }

    fn move_up(&mut self, parent: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
        loop {
            self.moves += 1;
            match renameat(parent, name, self.top, &*format!("deep-{}", self.moves)) {
                // An interrupted removal left that name
                Err(Errno::EEXIST | Errno::ENOTEMPTY | Errno::ENOTDIR) => {}
                other => return Ok(other?),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::{fcntl::openat, sys::stat::mkdirat, unistd::symlinkat};

    #[test]
    fn tree_of_20000_levels_is_removed_without_following_links() {
        // A disk may take a millisecond for each directory
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let (tree, outside) = (dir.path().join("tree"), dir.path().join("outside"));
        fs::create_dir_all(tree.join("deep-1/taken")).unwrap();
        fs::create_dir_all(outside.join("canary")).unwrap();
        let mut at = nix::fcntl::open(&tree, FLAGS, Mode::empty()).unwrap();
        for _ in 0..20_000 {
            mkdirat(&at, "d", Mode::S_IRWXU).unwrap();
            at = openat(&at, "d", FLAGS, Mode::empty()).unwrap();
        }
        symlinkat(&outside, at, "link").unwrap();
        remove_tree(&tree).unwrap();
        assert!(!tree.exists() && outside.join("canary").exists());
    }
}
