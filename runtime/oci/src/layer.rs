//! Unpacks a layer into a directory of its own (OCI image specification, "Image Layer Filesystem
//! Changeset"). Where that leaves room, the result is that of containerd's `pkg/archive`.
//!
//! Invariant: nothing outside that directory is written or removed, whatever the archive holds.
//! Links in an entry's parents are resolved as if the directory were the root of the file system,
//! the kernel confirms that the resolved parent is below it and free of links, and the last
//! component of a path is never followed. Nothing else writes to the directory meanwhile.
//!
//! A directory without an entry has the owner, mode and attributes that it has in a lower layer, or
//! else mode 0755. A device is skipped where the node may not create one, and an entry of an
//! unknown type fails the pull. The test `odd_images` compares the results with containerd's.

mod inode;
#[cfg(test)]
pub(crate) mod test_archive;
#[cfg(test)]
mod tests;

use crate::{
    compression::decompressed,
    digest::Verified,
    flatten::copy_metadata,
    in_root::is_plain_directory,
    links::{clean, resolve_in},
    marks::{self, Marks, WHITEOUT_TARGET},
    merged::Directory,
    owners::{self, Ownership, mapped_ids},
    space::{MonitoredReader, SpaceMonitor},
    tar_reader::{Header, Kind, TarReader},
};
use inode::Times;
use luthier_fstree::remove;
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs::{self, File, Metadata, Permissions},
    io::{self, ErrorKind, Read},
    os::{
        fd::OwnedFd,
        unix::{
            ffi::OsStrExt,
            fs::{MetadataExt, PermissionsExt, symlink},
        },
    },
    path::{Path, PathBuf},
};

/// The prefix of a whiteout, which hides an entry of the lower layers.
const WHITEOUT: &[u8] = b".wh.";
/// The whiteout that hides all entries of its directory in the lower layers.
const OPAQUE_WHITEOUT: &[u8] = b".wh..wh..opq";
/// The maximum memory for the directories and whiteouts of one layer, which are applied last.
const MAX_DEFERRED_BYTES: usize = 128 << 20;
/// The maximum directory depth. Resolving a path takes a step for each level.
const MAX_DEPTH: usize = 256;

/// Unpacks a plain or compressed layer into the empty directory `root`, and verifies `diff_id`.
/// `lower` has the unpacked layers below it, lowest first.
pub(crate) fn unpack(
    layer: impl Read,
    diff_id: &str,
    root: &Path,
    lower: &[PathBuf],
    marks: Marks,
) -> io::Result<()> {
    let plain = MonitoredReader(decompressed(layer)?, SpaceMonitor::new(File::open(root)?));
    let mut plain = Verified::new(plain, diff_id);
    let mut unpacker = Unpacker {
        root,
        opened_root: File::open(root)?.into(),
        lower,
        marks,
        times: BTreeMap::new(),
        whiteouts: BTreeSet::new(),
        shared_inodes: BTreeSet::new(),
        deferred_bytes: 0,
        has_lost_owners: false,
    };

    let mut archive = TarReader::new(&mut plain);
    while let Some(header) = archive.next_entry()? {
        unpacker.put(&header, &mut archive).map_err(|e| {
            let why = format!("{:.200}: {e}", header.path().to_string_lossy());
            io::Error::new(e.kind(), why)
        })?;
    }

    plain.finish()?;
    unpacker.finish()
}

/// The state of one layer. All paths in it are resolved, and relative to `root`.
struct Unpacker<'a> {
    root: &'a Path,
    opened_root: OwnedFd,
    lower: &'a [PathBuf],
    marks: Marks,
    /// The times of the directories, which each new entry in them changes.
    times: BTreeMap<PathBuf, Times>,
    /// The paths to hide. Whiteouts apply to lower layers only, wherever they are in the archive.
    whiteouts: BTreeSet<PathBuf>,
    /// The files of lower layers that hard links of this one lead to.
    shared_inodes: BTreeSet<u64>,
    deferred_bytes: usize,
    /// Whether an entry has an owner that the node's user namespace lacks.
    has_lost_owners: bool,
}

impl Unpacker<'_> {
    fn put(&mut self, header: &Header, content: &mut impl Read) -> io::Result<()> {
        let stated = clean(header.path());
        let (Some(parent), Some(name)) = (stated.parent(), stated.file_name()) else {
            // The root keeps its own attributes
            return Ok(());
        };
        let parent = self.create_parents(parent)?;

        if name.as_bytes() == OPAQUE_WHITEOUT {
            return self.hide_content(&parent);
        }
        if let Some(hidden) = name.as_bytes().strip_prefix(WHITEOUT) {
            if matches!(hidden, b"" | b"." | b"..") {
                return Err(invalid("the whiteout names no entry"));
            }
            return self.hide(parent.join(OsStr::from_bytes(hidden)));
        }
        self.create(parent.join(name), header, content)
    }

    fn create(
        &mut self,
        path: PathBuf,
        header: &Header,
        content: &mut impl Read,
    ) -> io::Result<()> {
        let at = self.root.join(&path);
        let merges = header.kind == Kind::Directory && self.has_directory(&path);
        if !merges {
            remove(&at)?;
        }

        match header.kind {
            Kind::GlobalHeader => return Ok(()),
            Kind::File => inode::create_file(&at, header, content)?,
            Kind::Directory => {
                if !merges {
                    self.create_directory(&path)?;
                }
                self.defer(&path)?;
                self.times.insert(path, Times::of_entry(header));
            }
            Kind::Symlink if header.link() == Path::new(WHITEOUT_TARGET) => {
                return Err(invalid("the link's target is reserved"));
            }
            Kind::Symlink => symlink(header.link(), &at)?,
            Kind::HardLink => {
                let target = self.link_target(header.link())?;
                fs::hard_link(&target, &at)?;
                // Other images share the file of a lower layer, so it keeps its metadata, also
                // when it is reached through an earlier link
                let inode = fs::symlink_metadata(&at)?.ino();
                if !target.starts_with(self.root) {
                    self.defer(&path)?;
                    self.shared_inodes.insert(inode);
                }
                if self.shared_inodes.contains(&inode) {
                    return Ok(());
                }
            }
            // overlayfs takes this device for a whiteout
            Kind::CharDevice if header.device == (0, 0) => return self.hide(path),
            Kind::CharDevice | Kind::BlockDevice => match inode::create_node(&at, header) {
                // No device can be created in a user namespace, and containerd skips them there
                Err(e) if e.kind() == ErrorKind::PermissionDenied => return Ok(()),
                other => other?,
            },
            Kind::Fifo => inode::create_node(&at, header)?,
            Kind::Other(flag) => {
                let why = format!(
                    "entries of type '{}' are not supported",
                    flag.escape_ascii()
                );
                return Err(invalid(&why));
            }
        }

        // The system call takes the low 32 bits of an ID
        let stated = Ownership {
            uid: header.uid as u32,
            gid: header.gid as u32,
            mode: (header.mode & 0o7777) as u32,
        };
        let possible = mapped_ids().map_or(stated, |ids| stated.within(ids));
        self.has_lost_owners |= possible != stated;
        inode::set_metadata(&at, header, possible)
    }

    /// Resolves an entry's directory, and creates what the archive had no entries for.
    fn create_parents(&mut self, stated: &Path) -> io::Result<PathBuf> {
        if self.has_directory(stated) {
            return Ok(stated.to_owned());
        }

        let mut path = PathBuf::new();
        for name in &resolve_in(self.root, stated)? {
            path.push(name);
            if !self.has_directory(&path) {
                self.create_implied(&path)?;
            }
        }
        Ok(path)
    }

    /// Creates a directory without an entry. It keeps the attributes that it has below.
    fn create_implied(&mut self, path: &Path) -> io::Result<()> {
        let at = self.root.join(path);
        self.create_directory(path).map_err(|e| match e.kind() {
            ErrorKind::AlreadyExists => invalid("one of its parents is not a directory"),
            _ => e,
        })?;
        fs::set_permissions(&at, Permissions::from_mode(0o755))?;

        let below = self.implied_from(path);
        if let Some((below, metadata)) = below.filter(|_| !self.whiteouts.contains(path)) {
            copy_metadata(&below, &metadata, &at)?;
            self.defer(path)?;
            let times = Times::of_file(metadata.mtime(), metadata.mtime_nsec());
            self.times.insert(path.to_owned(), times);
        }
        Ok(())
    }

    /// Returns the directory at `path` in the topmost lower layer that has anything there. As in
    /// containerd, each layer is searched by itself, and its links are followed.
    fn implied_from(&self, path: &Path) -> Option<(PathBuf, Metadata)> {
        for layer in self.lower.iter().rev() {
            let resolved = resolve_in(layer, path).ok()?;
            if Path::new("/").join(&resolved).starts_with(WHITEOUT_TARGET) {
                return None;
            }

            let at = layer.join(resolved);
            match fs::symlink_metadata(&at) {
                Ok(found) if found.is_dir() => return Some((at, found)),
                Err(e) if e.kind() == ErrorKind::NotFound => {}
                _ => return None,
            }
        }
        None
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        if path.iter().count() > MAX_DEPTH {
            return Err(invalid("directories are nested too deeply"));
        }
        fs::create_dir(self.root.join(path))
    }

    /// Finds the target of a hard link in this layer or, failing that, in a lower one.
    fn link_target(&self, stated: &Path) -> io::Result<PathBuf> {
        let missing = || invalid("the target of the hard link does not exist");
        let (parent, name) = stated
            .parent()
            .zip(stated.file_name())
            .ok_or_else(missing)?;
        let parent = resolve_in(self.root, parent)?;
        let path = parent.join(name);

        let own = self.root.join(&path);
        if self.has_directory(&parent) && fs::symlink_metadata(&own).is_ok() {
            return Ok(own);
        }
        let below = Directory::root(self.lower).find(&path)?;
        Ok(below.ok_or_else(missing)?.path)
    }

    fn hide(&mut self, path: PathBuf) -> io::Result<()> {
        // With nothing below, containerd applies a whiteout to the entries before it
        if self.lower.is_empty() {
            return remove(self.root.join(path));
        }
        self.defer(&path)?;
        self.whiteouts.insert(path);
        Ok(())
    }

    fn hide_content(&mut self, directory: &Path) -> io::Result<()> {
        if !directory.as_os_str().is_empty() {
            return (self.marks).make_opaque(self.root, &self.root.join(directory));
        }
        // overlayfs ignores the mark on a layer's root
        let names = Directory::root(self.lower).names()?;
        self.whiteouts.extend(names.into_iter().map(PathBuf::from));
        Ok(())
    }

    /// Applies the whiteouts, then sets the times that their creation would have changed again.
    fn finish(self) -> io::Result<()> {
        let below = Directory::root(self.lower);
        // Parents sort first, so each whiteout sees the opaque directories above it
        for path in &self.whiteouts {
            // A later entry may have replaced the parent
            if !path.parent().is_some_and(|p| self.has_directory(p)) {
                continue;
            }
            // overlayfs would list a whiteout that has nothing to hide
            let mut parents = path.ancestors().skip(1);
            let is_hidden = parents.any(|parent| marks::is_opaque(&self.root.join(parent)));
            if is_hidden || below.find(path)?.is_none() {
                continue;
            }

            let at = self.root.join(path);
            match fs::symlink_metadata(&at) {
                Ok(found) if found.is_dir() => self.marks.make_opaque(self.root, &at)?,
                // A file of this layer hides it too
                Ok(_) => {}
                Err(_) => self.marks.create_whiteout(self.root, &at)?,
            }
        }

        for (path, times) in &self.times {
            if self.has_directory(path) {
                times.set(&self.root.join(path))?;
            }
        }

        // Implied directories and hard links take their owners from the lower layers
        if let Some(ids) = mapped_ids()
            && (self.has_lost_owners || self.lower.iter().any(|layer| owners::has_lost(layer)))
        {
            owners::mark_lost(self.root, ids)?;
        }
        Ok(())
    }

    fn has_directory(&self, path: &Path) -> bool {
        is_plain_directory(&self.opened_root, path)
    }

    /// Counts the memory of a path that is kept until the end of the layer.
    fn defer(&mut self, path: &Path) -> io::Result<()> {
        self.deferred_bytes += path.as_os_str().len() + size_of::<(PathBuf, Times)>();
        if self.deferred_bytes > MAX_DEFERRED_BYTES {
            return Err(invalid("the layer has too many directories and whiteouts"));
        }
        Ok(())
    }
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why.to_owned())
}
