//! Copies a directory of an image out of its layers: the root where overlayfs cannot be used, and
//! the first content of a `VOLUME`.
//!
//! A copy has the owners, modes, times, extended attributes, hard links, devices and holes of the
//! original.

use crate::{
    attributes,
    merged::{Directory, Entry},
    space::SpaceMonitor,
};
use nix::{
    errno::Errno,
    fcntl::AT_FDCWD,
    sys::{
        stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat},
        time::TimeSpec,
    },
    unistd::{Whence, lseek},
};
use std::{
    collections::{BTreeMap, btree_map},
    fs::{self, File, Metadata, Permissions},
    io::{self, Read, Seek, SeekFrom},
    os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink},
    path::{Path, PathBuf},
};

/// The most bytes that are copied between two checks of the free space.
const MAX_STEP_BYTES: u64 = 32 << 20;

/// Copies the content of `from` into the empty directory `to`, which nothing else may change
/// meanwhile.
pub(crate) fn copy_content(from: &Directory, to: &Path) -> io::Result<()> {
    let mut copier = Copier {
        space: SpaceMonitor::new(File::open(to)?),
        linked: BTreeMap::new(),
    };
    copier.copy_content(from, to)
}

/// Gives `to` the owner, extended attributes, mode and times of `from`, whose metadata is given.
pub(crate) fn copy_metadata(from: &Path, metadata: &Metadata, to: &Path) -> io::Result<()> {
    // The owner comes first, because its change clears the set-uid bit and the capabilities
    lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    attributes::copy(from, to)?;
    if !metadata.is_symlink() {
        fs::set_permissions(to, Permissions::from_mode(metadata.mode() & 0o7777))?;
    }

    let accessed = TimeSpec::new(metadata.atime(), metadata.atime_nsec());
    let modified = TimeSpec::new(metadata.mtime(), metadata.mtime_nsec());
    let flag = UtimensatFlags::NoFollowSymlink;
    Ok(utimensat(AT_FDCWD, to, &accessed, &modified, flag)?)
}

struct Copier {
    space: SpaceMonitor,
    /// The first copy of each file that has several names, by device and inode.
    linked: BTreeMap<(u64, u64), PathBuf>,
}

impl Copier {
    /// Recurses no deeper than the directories of a layer are nested, which is bounded.
    fn copy_content(&mut self, from: &Directory, to: &Path) -> io::Result<()> {
        for name in from.names()? {
            if let Some(entry) = from.child(&name)? {
                self.copy(&entry, &to.join(name))?;
            }
        }
        Ok(())
    }

    fn copy(&mut self, entry: &Entry, to: &Path) -> io::Result<()> {
        let metadata = &entry.metadata;
        if !metadata.is_dir() && metadata.nlink() > 1 {
            match self.linked.entry((metadata.dev(), metadata.ino())) {
                btree_map::Entry::Occupied(first) => return fs::hard_link(first.get(), to),
                btree_map::Entry::Vacant(place) => place.insert(to.to_owned()),
            };
        }

        if metadata.is_dir() {
            fs::create_dir(to)?;
            self.copy_content(&entry.content, to)?;
        } else if metadata.is_file() {
            self.copy_file(&entry.path, metadata.len(), to)?;
        } else if metadata.is_symlink() {
            symlink(fs::read_link(&entry.path)?, to)?;
        } else {
            let kind = SFlag::from_bits_truncate(metadata.mode());
            mknod(to, kind, Mode::S_IRWXU, metadata.rdev())?;
        }

        // After a directory's content, which would change its time and inherit its default ACL
        copy_metadata(&entry.path, metadata, to)
    }

    /// Copies the ranges that hold data. File systems that can share them do so.
    fn copy_file(&mut self, from: &Path, size: u64, to: &Path) -> io::Result<()> {
        let mut from = File::open(from)?;
        let mut to = File::create_new(to)?;
        let mut position = 0;

        while position < size {
            let start = match lseek(&from, position.cast_signed(), Whence::SeekData) {
                // The file ends with a hole
                Err(Errno::ENXIO) => return to.set_len(size),
                other => other?.cast_unsigned(),
            };
            let hole = lseek(&from, start.cast_signed(), Whence::SeekHole)?.cast_unsigned();
            let length = (hole - start).min(MAX_STEP_BYTES);

            self.space.count(length as usize)?;
            from.seek(SeekFrom::Start(start))?;
            to.seek(SeekFrom::Start(start))?;
            io::copy(&mut (&from).take(length), &mut to)?;
            position = start + length;
        }
        Ok(())
    }
}
