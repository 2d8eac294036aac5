//! The copy of a tree that a pod may be changing.

use crate::{
    event::{Entry, Event, Next},
    walk::walk,
};
use nix::{
    errno::Errno,
    fcntl::{AT_FDCWD, OFlag, openat, readlinkat},
    sys::{
        stat::{Mode, UtimensatFlags, utimensat},
        time::TimeSpec,
    },
    unistd::{Whence, geteuid, lseek},
};
use std::{
    collections::BTreeMap,
    fs::{self, File, Metadata, Permissions},
    io::{self, Read, Seek, SeekFrom},
    os::{
        fd::AsRawFd,
        unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, lchown, symlink},
    },
    path::{Path, PathBuf},
};

/// The longest path below the root. It leaves a quarter of `PATH_MAX` for the destination's root.
const MAX_PATH_BYTES: usize = 3072;
/// The maximum memory for the paths of files with several names.
const MAX_LINKED_BYTES: usize = 64 << 20;
/// The most bytes of a file that are copied in one step.
const MAX_STEP_BYTES: u64 = 32 << 20;

/// Copies the directory `from` to the new directory `to`, and returns the number of entries that
/// were left out because their path has more than 3,072 bytes or was renamed meanwhile.
///
/// The copy has the modes, times, symbolic and hard links and holes of the original, and as root its
/// owners. It has no extended attributes, sockets, FIFOs or devices, and is not synced.
///
/// # Errors
/// Returns the first error of the file system, and leaves a partial copy.
pub fn copy(from: &Path, to: &Path) -> io::Result<u64> {
    // Until the copy is complete, no other user may put a link in its way.
    fs::DirBuilder::new().mode(0o700).create(to)?;
    let mut links = Links::default();
    let mut left_out = 0;

    walk(from, |event| match event {
        Event::Found(entry) if entry.path().as_os_str().len() <= MAX_PATH_BYTES => {
            copy_entry(entry, &to.join(entry.path()), &mut links)
        }
        Event::Left(entry) => {
            if let Some((_, metadata)) = pin(entry)?.filter(|(_, metadata)| metadata.is_dir()) {
                set_metadata(&to.join(entry.path()), &metadata)?;
            }
            Ok(Next::Continue)
        }
        _ => {
            left_out += 1;
            Ok(Next::Skip)
        }
    })?;

    set_metadata(to, &fs::metadata(from)?)?;
    Ok(left_out)
}

/// The first copy of each file that has several names, by device and inode.
#[derive(Default)]
struct Links {
    first: BTreeMap<(u64, u64), PathBuf>,
    bytes: usize,
}

fn copy_entry(entry: Entry<'_>, to: &Path, links: &mut Links) -> io::Result<Next> {
    // A name that was replaced during the walk may be listed twice.
    let Some((pinned, metadata)) = pin(entry)?.filter(|_| fs::symlink_metadata(to).is_err()) else {
        return Ok(Next::Skip);
    };
    if metadata.is_dir() {
        return fs::create_dir(to).map(|()| Next::Continue);
    }

    let inode = (metadata.dev(), metadata.ino());
    if metadata.is_symlink() {
        symlink(readlinkat(&pinned, "")?, to)?;
    } else if !metadata.is_file() {
        return Ok(Next::Skip);
    } else if let Some(first) = links.first.get(&inode).filter(|_| metadata.nlink() > 1) {
        fs::hard_link(first, to)?;
    } else {
        let file = File::open(format!("/proc/self/fd/{}", pinned.as_raw_fd()))?;
        copy_data(file, metadata.len(), File::create_new(to)?, |_| Ok(()))?;
        if metadata.nlink() > 1 && links.bytes < MAX_LINKED_BYTES {
            links.bytes += to.as_os_str().len() + size_of::<((u64, u64), PathBuf)>();
            links.first.insert(inode, to.to_owned());
        }
    }

    set_metadata(to, &metadata)?;
    // If the name is a directory by now, its content must not be copied through a link.
    Ok(Next::Skip)
}

/// Refers to an entry without opening it, so that its type cannot change. Returns `None` if it is
/// gone.
fn pin(entry: Entry<'_>) -> io::Result<Option<(File, Metadata)>> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let file = match openat(entry.parent(), entry.name(), flags, Mode::empty()) {
        Err(Errno::ENOENT) => return Ok(None),
        opened => File::from(opened?),
    };
    let metadata = file.metadata()?;
    Ok(Some((file, metadata)))
}

/// Copies the first `size` bytes of a file into an empty one, and keeps their holes.
///
/// `before_step` gets the number of bytes that are written next, at most 32 MiB.
///
/// # Errors
/// Returns the first error of `before_step` or of the file system.
pub fn copy_data(
    mut from: File,
    size: u64,
    mut to: File,
    mut before_step: impl FnMut(u64) -> io::Result<()>,
) -> io::Result<()> {
    let mut position = 0;
    while position < size {
        let range = lseek(&from, position.cast_signed(), Whence::SeekData)
            .and_then(|start| Ok(start..lseek(&from, start, Whence::SeekHole)?));
        let range = match range {
            Err(Errno::ENXIO) => break, // the rest is a hole, or the file has shrunk
            range => range?,
        };

        let start = range.start.cast_unsigned();
        position = range
            .end
            .cast_unsigned()
            .clamp(start + 1, start + MAX_STEP_BYTES);
        before_step(position - start)?;

        from.seek(SeekFrom::Start(start))?;
        to.seek(SeekFrom::Start(start))?;
        io::copy(&mut (&from).take(position - start), &mut to)?;
    }
    to.set_len(size)
}

#[expect(
    clippy::disallowed_methods,
    reason = "root's copy fails rather than lose its owners"
)]
fn set_metadata(to: &Path, metadata: &Metadata) -> io::Result<()> {
    // The owner comes first, because its change clears the set-uid bit.
    if geteuid().is_root() {
        lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    }
    set_mode_and_times(to, metadata)
}

/// Gives the copy `to`, which nothing else may replace, the mode and times of its original.
///
/// # Errors
/// Returns any file system error.
pub fn set_mode_and_times(to: &Path, metadata: &Metadata) -> io::Result<()> {
    if !metadata.is_symlink() {
        fs::set_permissions(to, Permissions::from_mode(metadata.mode() & 0o7777))?;
    }

    let accessed = TimeSpec::new(metadata.atime(), metadata.atime_nsec());
    let modified = TimeSpec::new(metadata.mtime(), metadata.mtime_nsec());
    let flag = UtimensatFlags::NoFollowSymlink;
    Ok(utimensat(AT_FDCWD, to, &accessed, &modified, flag)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn copy_keeps_links_holes_and_modes_and_counts_paths_that_are_too_long() {
        let temp = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| temp.path().join(name));
        let long = format!("{}/", "d".repeat(250)).repeat(14);
        fs::create_dir_all(from.join(long)).unwrap();
        let file = File::create(from.join("sparse")).unwrap();
        file.write_all_at(b"end", 8 << 20).unwrap();
        file.set_permissions(Permissions::from_mode(0o640)).unwrap();
        fs::hard_link(from.join("sparse"), from.join("same")).unwrap();
        symlink("..", from.join("out")).unwrap();
        nix::unistd::mkfifo(&from.join("fifo"), Mode::S_IRWXU).unwrap();

        assert_eq!(copy(&from, &to).unwrap(), 1);

        let copied = fs::metadata(to.join("same")).unwrap();
        assert_eq!((copied.nlink(), copied.mode() & 0o777), (2, 0o640));
        assert!(copied.blocks() * 512 < copied.len());
        assert!(fs::read(to.join("sparse")).unwrap().ends_with(b"\0end"));
        assert_eq!(fs::read_link(to.join("out")).unwrap(), Path::new(".."));
        assert!(!to.join("fifo").exists());
    }
}
