//! Removal of a tree.

use crate::{
    directory::{DIRECTORY, open_entry, set_mode},
    event::{Entry, Event, Next},
    walk::{MAX_DEPTH, Resume, Walk},
};
use nix::{
    errno::Errno,
    fcntl::{AT_FDCWD, OFlag, open, renameat},
    sys::stat::{Mode, fstat},
    unistd::{UnlinkatFlags, unlinkat},
};
use std::{
    ffi::OsStr,
    fs,
    io::{self, ErrorKind},
    os::fd::{BorrowedFd, OwnedFd},
    path::Path,
};

/// Removes a file, a link, or a directory of any depth with its content, if it exists.
///
/// # Errors
/// Returns the first file system error, after which the call can be repeated. A mount at or below
/// `path` is [`ResourceBusy`](ErrorKind::ResourceBusy), and keeps its content.
pub fn remove(path: impl AsRef<Path>) -> io::Result<()> {
    remove_within(path.as_ref(), MAX_DEPTH)
}

pub(crate) fn remove_within(path: &Path, max_depth: usize) -> io::Result<()> {
    // A trailing `/` or `/.` would make a symbolic link resolve.
    let path = path.components().as_path();
    let removed = fs::symlink_metadata(path).and_then(|found| {
        match unlink(AT_FDCWD, path.as_os_str(), found.is_dir()) {
            Err(e) if e.kind() == ErrorKind::DirectoryNotEmpty => {
                remove_content(path, max_depth)?;
                unlink(AT_FDCWD, path.as_os_str(), true)
            }
            other => other,
        }
    });
    match removed {
        Err(e) if e.kind() == ErrorKind::NotFound && !path.exists() => Ok(()),
        other => other,
    }
}

/// Empties a directory. What lies too deep for one walk is moved to the top, for the next.
fn remove_content(path: &Path, max_depth: usize) -> io::Result<()> {
    let top = open(path, DIRECTORY | OFlag::O_PATH, Mode::empty())?;
    make_writable(&top)?;

    let mut moves = 0;
    loop {
        let earlier_moves = moves;
        Walk::new(Resume::AtStart, max_depth).run(path, |event| {
            match event {
                Event::Found(entry) => return remove_or_enter(entry),
                Event::Left(entry) => unlink(entry.parent(), entry.name(), true)?,
                Event::TooDeep(entry) => move_to_top(entry, &top, &mut moves)?,
                // If anything remains there, the removal of a directory above fails.
                Event::Lost => {}
            }
            Ok(Next::Continue)
        })?;
        if moves == earlier_moves {
            return Ok(());
        }
    }
}

/// Tries a directory's removal before it is entered, because that detects a mount on any kernel.
fn remove_or_enter(entry: Entry<'_>) -> io::Result<Next> {
    match unlink(entry.parent(), entry.name(), entry.is_dir()) {
        Err(e) if e.kind() == ErrorKind::DirectoryNotEmpty => {}
        other => return other.map(|()| Next::Skip),
    }

    if let Some(directory) = open_entry(entry.parent(), entry.name(), DIRECTORY | OFlag::O_PATH)? {
        make_writable(&directory)?;
    }
    Ok(Next::Continue)
}

fn unlink(parent: BorrowedFd<'_>, name: &OsStr, is_dir: bool) -> io::Result<()> {
    let flag = if is_dir {
        UnlinkatFlags::RemoveDir
    } else {
        UnlinkatFlags::NoRemoveDir
    };
    match unlinkat(parent, name, flag) {
        Ok(()) | Err(Errno::ENOENT) => Ok(()),
        // POSIX allows both.
        Err(Errno::EEXIST) => Err(Errno::ENOTEMPTY.into()),
        Err(Errno::EBUSY) => {
            let why = "it is a mount point or otherwise in use";
            Err(io::Error::new(ErrorKind::ResourceBusy, why))
        }
        Err(e) => Err(e.into()),
    }
}

/// Lets a process without privileges empty a read-only directory of its own user.
fn make_writable(directory: &OwnedFd) -> io::Result<()> {
    let mode = fstat(directory)?.st_mode & 0o7777;
    if mode & 0o700 == 0o700 {
        return Ok(());
    }
    match set_mode(directory, mode | 0o700) {
        // It is another user's, and the bits of the group or of others decide.
        Err(e) if e.kind() == ErrorKind::PermissionDenied => Ok(()),
        other => other,
    }
}

fn move_to_top(entry: Entry<'_>, top: &OwnedFd, moves: &mut u64) -> io::Result<()> {
    loop {
        *moves += 1;
        match renameat(entry.parent(), entry.name(), top, &*format!("deep-{moves}")) {
            // The pod or an interrupted removal has taken that name.
            Err(Errno::EEXIST | Errno::ENOTEMPTY | Errno::ENOTDIR) => {}
            other => return Ok(other?),
        }
    }
}
