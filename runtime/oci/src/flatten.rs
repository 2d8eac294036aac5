//! Copies a directory of an image out of its layers: the root where overlayfs cannot be used, and
//! the first content of a `VOLUME`.
//!
//! A copy has the owners, modes, times, extended attributes, hard links, devices and holes of the
//! original. Paths are safe here: no container can write to a layer or to an unfinished copy, and
//! unpacking has bounded their depth.

use crate::{
    attributes,
    merged::{Directory, Entry},
    space::SpaceMonitor,
};
use luthier_fstree::{Event, Next, copy_data, set_mode_and_times, walk};
use nix::sys::stat::{Mode, SFlag, mknod};
use std::{
    collections::{BTreeMap, btree_map},
    fs::{self, File, Metadata},
    io,
    os::unix::fs::{MetadataExt, lchown, symlink},
    path::{Path, PathBuf},
};

/// The maximum memory for the paths of files with several names.
const MAX_LINKED_BYTES: usize = 128 << 20;

/// Copies the content of `from` into the empty directory `to`, which nothing else may change
/// meanwhile.
pub(crate) fn copy_content(from: &Directory, to: &Path) -> io::Result<()> {
    let mut copier = Copier {
        space: SpaceMonitor::new(File::open(to)?),
        linked: BTreeMap::new(),
        linked_bytes: 0,
    };
    for part in from.parts() {
        copier.copy_part(from, part, to)?;
    }
    Ok(())
}

/// Gives `to` the owner, extended attributes, mode and times of `from`, whose metadata is given.
pub(crate) fn copy_metadata(from: &Path, metadata: &Metadata, to: &Path) -> io::Result<()> {
    // The owner comes first, because its change clears the set-uid bit and the capabilities
    lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    attributes::copy(from, to)?;
    set_mode_and_times(to, metadata)
}

struct Copier {
    space: SpaceMonitor,
    /// The first copy of each file that has several names, by device and inode.
    linked: BTreeMap<(u64, u64), PathBuf>,
    linked_bytes: usize,
}

impl Copier {
    /// Copies what is visible of one layer's `part` of `from`. The parts above it are done.
    fn copy_part(&mut self, from: &Directory, part: &Path, to: &Path) -> io::Result<()> {
        // The merged directories that the walk is in. Unpacking has bounded their depth.
        let mut parents = Vec::<Entry>::new();
        let changed = || io::Error::other("a layer has changed since it was unpacked");

        walk(part, |event| match event {
            Event::Found(found) if found.path().iter().count() == parents.len() + 1 => {
                let parent = parents.last().map_or(from, |parent| &parent.content);
                let Some(visible) = parent.child(found.name())? else {
                    return Ok(Next::Skip);
                };
                let own = part.join(found.path());
                if visible.path == own {
                    self.copy(&visible, &to.join(found.path()))?;
                }
                if !visible.content.parts().contains(&own) {
                    return Ok(Next::Skip);
                }
                parents.push(visible);
                Ok(Next::Continue)
            }
            Event::Left(left) => {
                // After all its content, which would change its time and inherit its default ACL
                if let Some(done) = parents.pop()
                    && done.content.parts().last() == Some(&part.join(left.path()))
                {
                    copy_metadata(&done.path, &done.metadata, &to.join(left.path()))?;
                }
                Ok(Next::Continue)
            }
            _ => Err(changed()),
        })?;

        // A directory that the walk could not enter, such as a mount point, was never left
        if parents.is_empty() {
            Ok(())
        } else {
            Err(changed())
        }
    }

    /// Copies an entry. A directory gets its content and metadata later.
    fn copy(&mut self, entry: &Entry, to: &Path) -> io::Result<()> {
        let metadata = &entry.metadata;
        if metadata.is_dir() {
            return fs::create_dir(to);
        }
        if metadata.nlink() > 1 {
            match self.linked.entry((metadata.dev(), metadata.ino())) {
                btree_map::Entry::Occupied(first) => return fs::hard_link(first.get(), to),
                btree_map::Entry::Vacant(place) => place.insert(to.to_owned()),
            };
            self.linked_bytes += to.as_os_str().len() + size_of::<((u64, u64), PathBuf)>();
            if self.linked_bytes > MAX_LINKED_BYTES {
                return Err(io::Error::other("the image has too many hard links"));
            }
        }

        if metadata.is_file() {
            let from = File::open(&entry.path)?;
            copy_data(from, metadata.len(), File::create_new(to)?, |bytes| {
                self.space.count(bytes as usize)
            })?;
        } else if metadata.is_symlink() {
            symlink(fs::read_link(&entry.path)?, to)?;
        } else {
            let kind = SFlag::from_bits_truncate(metadata.mode());
            mknod(to, kind, Mode::S_IRWXU, metadata.rdev())?;
        }

        copy_metadata(&entry.path, metadata, to)
    }
}
