//! The restore of one item, which appears at its path only once it is complete and synced.

use super::{copy_file, has_content, rename, system};
use crate::{
    backup::{
        index::{self, Content, Entry, Line, Role, at, damaged},
        progress::Meter,
    },
    create_private_dir,
};
use luthier_fstree::attributes;
use nix::{
    fcntl::AT_FDCWD,
    sys::{
        stat::{UtimensatFlags, utimensat},
        time::TimeSpec,
    },
    unistd::geteuid,
};
use std::{
    collections::BTreeMap,
    ffi::{CStr, CString},
    fs::{self, File, Permissions},
    io::{self, ErrorKind},
    os::unix::fs::{PermissionsExt, lchown, symlink},
    path::{Path, PathBuf},
};

/// The name of an incomplete copy. A volume's own name may be too long for a suffix.
const STAGING: &str = "restoring.luthier.new";
/// The ID that a user namespace shows for an owner that it does not map.
const OVERFLOW_ID: u32 = 65_534;
/// The marks of an opaque directory in a layer, for root and in a user namespace.
const OPAQUE: [&CStr; 2] = [c"trusted.overlay.opaque", c"user.overlay.opaque"];

/// Returns whether `path` is missing, an empty directory or disk, or one that a restore has begun
/// to fill.
///
/// # Errors
/// Fails if `path` cannot be inspected.
pub fn is_vacant(path: &Path) -> io::Result<bool> {
    Ok(luthier_fstree::is_vacant(path)? || path.join(STAGING).symlink_metadata().is_ok())
}

/// Returns whether an entry of a folder of items belongs to the file system or to an interrupted
/// restore, and so is not to be saved.
pub fn is_reserved_name(name: &str) -> bool {
    name == STAGING || name == "lost+found"
}

/// Restores a plain copy at `source`, which no index lists and whose files carry their own
/// metadata. Returns the number of files that were left out.
pub(in crate::backup) fn restore_unlisted(
    source: PathBuf,
    target: &Path,
    role: Role,
) -> io::Result<u64> {
    let copy = Extraction::begin(source, target, role).map_err(at(target))?;
    let left_out = copy.add_unlisted().map_err(at(target))?;
    copy.finish()?;
    Ok(left_out)
}

pub(in crate::backup) fn extract(
    backup: &Path,
    targets: &BTreeMap<PathBuf, PathBuf>,
    meter: &mut Meter,
) -> io::Result<()> {
    let mut current: Option<Extraction> = None;
    index::read(backup, |line| match line {
        Line::Item(item) => {
            current.take().map_or(Ok(()), Extraction::finish)?;
            if let Some(target) = targets.get(item.path.as_path()) {
                meter.begin("restoring", item.path.as_path());
                let begun = Extraction::begin(item.path.below(backup), target, item.role);
                current = Some(begun.map_err(at(target))?);
            }
            Ok(())
        }
        Line::Entry(entry) => current
            .as_mut()
            .map_or(Ok(()), |item| item.add(entry, meter)),
        Line::Summary(_) => Ok(()),
    })?;
    current.map_or(Ok(()), Extraction::finish)
}

struct Extraction {
    source: PathBuf,
    target: PathBuf,
    role: Role,
    /// A private directory on the target's file system.
    staging: PathBuf,
    /// The copy, in `staging`.
    root: PathBuf,
    /// The directories from the root to the last entry. They get their metadata when they are full.
    open: Vec<Entry>,
    /// Whether the item is a file that the target equals, as after an interrupted restore.
    is_present: bool,
}

impl Extraction {
    /// Begins a copy to `target`. If that is a directory, it keeps the entries that it has.
    fn begin(source: PathBuf, target: &Path, role: Role) -> io::Result<Self> {
        // A directory that exists stays, since it may be a mount or a link.
        let parent = target
            .parent()
            .filter(|_| !target.is_dir())
            .unwrap_or(target);
        create_private_dir(parent)?;
        let staging = parent.canonicalize()?.join(STAGING);
        // A pod may have left anything under that name.
        if fs::symlink_metadata(&staging).is_ok_and(|found| !found.is_dir()) {
            luthier_fstree::remove(&staging)?;
        }
        create_private_dir(&staging)?;
        let root = staging.join("item");
        luthier_fstree::remove(&root)?;

        Ok(Self {
            source,
            target: target.to_owned(),
            role,
            staging,
            root,
            open: Vec::new(),
            is_present: false,
        })
    }

    fn add(&mut self, entry: Entry, meter: &mut Meter) -> io::Result<()> {
        // Each parent is a directory that was created here, so no link leads out of the copy.
        let parent = entry.path.as_path().parent();
        while let Some(full) = self.open.pop_if(|last| Some(last.path.as_path()) != parent) {
            self.set_metadata(&full.path.below(&self.root), &full)
                .map_err(at(&full.path.below(&self.target)))?;
        }
        if parent.is_some() && self.open.is_empty() {
            return Err(damaged());
        }

        if parent.is_none() && self.target.is_file() {
            self.is_present =
                has_content(&self.target, &entry.content, meter).map_err(at(&self.target))?;
        }

        meter.add_file();
        self.create(&entry, meter)
            .map_err(at(&entry.path.below(&self.target)))?;
        if entry.content == Content::Directory {
            self.open.push(entry);
        }
        Ok(())
    }

    /// Copies the source with the metadata of its own files, for an index that lists none.
    fn add_unlisted(&self) -> io::Result<u64> {
        if self.source.is_symlink() && self.role == Role::Volume {
            symlink(fs::read_link(&self.source)?, &self.root).map(|()| 0)
        } else if self.source.is_dir() {
            luthier_fstree::copy(&self.source.canonicalize()?, &self.root)
        } else {
            fs::copy(&self.source, &self.root).map(|_| 0)
        }
    }

    fn finish(self) -> io::Result<()> {
        self.move_into_place().map_err(at(&self.target))
    }

    fn move_into_place(&self) -> io::Result<()> {
        for full in self.open.iter().rev() {
            self.set_metadata(&full.path.below(&self.root), full)?;
        }
        system::sync(&self.staging)?;

        if self.target.is_dir() && !self.root.is_symlink() {
            self.fill_target()?;
        } else if self.target.symlink_metadata().is_err() {
            rename(&self.root, &self.target)?;
        } else if !self.is_present && !is_same_link(&self.root, &self.target) {
            luthier_fstree::remove(&self.staging)?;
            return Err(io::Error::new(
                ErrorKind::AlreadyExists,
                "it exists, and a restore replaces nothing: move it away",
            ));
        }
        luthier_fstree::remove(&self.staging)?;
        File::open(self.staging.parent().unwrap_or(&self.target))?.sync_all()
    }

    fn fill_target(&self) -> io::Result<()> {
        // Some file systems skip entries of a directory that shrinks while it is read.
        let mut has_moved = true;
        while std::mem::take(&mut has_moved) {
            for child in fs::read_dir(&self.root)? {
                let child = child?;
                let target = self.target.join(child.file_name());
                if fs::symlink_metadata(&target).is_err() {
                    rename(&child.path(), &target)?;
                    has_moved = true;
                }
            }
        }

        let Some(root) = self.open.first().filter(|_| self.role != Role::Server) else {
            return Ok(());
        };
        match self.set_metadata(&self.target.canonicalize()?, root) {
            // The root of a disk may belong to the administrator who has mounted it.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
            other => other,
        }
    }

    fn create(&self, entry: &Entry, meter: &mut Meter) -> io::Result<()> {
        let path = entry.path.below(&self.root);
        match &entry.content {
            Content::Directory => return fs::create_dir(path),
            Content::HardLink(first) => {
                let first = first.below(&self.root).canonicalize()?;
                if !first.starts_with(&self.root) {
                    return Err(damaged());
                }
                return fs::hard_link(first, path);
            }
            Content::File { size, .. } => {
                let source = entry.path.below(&self.source);
                fs::metadata(&source).map_err(at(&source))?;
                copy_file(&source, *size, &path, meter)?;
                if !has_content(&path, &entry.content, meter)? {
                    return Err(at(&source)(io::Error::other(
                        "its digest differs from the index",
                    )));
                }
            }
            Content::Symlink(target) => symlink(target.as_path(), &path)?,
            Content::Special(device) => system::create_special(&path, entry.mode, *device)?,
        }
        self.set_metadata(&path, entry)
    }

    fn set_metadata(&self, path: &Path, entry: &Entry) -> io::Result<()> {
        // The owner comes first, because its change clears capabilities and the set-uid bit.
        if self.role != Role::Server {
            set_owner(path, entry)?;
            for (name, value) in &entry.attributes {
                self.set_attribute(path, &CString::new(name.as_slice())?, value.as_slice())?;
            }
        }
        if !matches!(entry.content, Content::Symlink(_)) {
            fs::set_permissions(path, Permissions::from_mode(entry.mode & 0o7777))?;
        }

        let time = TimeSpec::new(entry.modified.0, entry.modified.1);
        Ok(utimensat(
            AT_FDCWD,
            path,
            &time,
            &time,
            UtimensatFlags::NoFollowSymlink,
        )?)
    }

    fn set_attribute(&self, path: &Path, name: &CStr, value: &[u8]) -> io::Result<()> {
        let set = if self.role == Role::Image && OPAQUE.contains(&name) {
            attributes::set(path, OPAQUE[0], value)
                .or_else(|_| attributes::set(path, OPAQUE[1], value))
        } else {
            attributes::set(path, name, value)
        };
        set.map_err(|e| {
            let text = format!(
                "cannot set the attribute {name:?}: {e}. Restore as the user who saved it, to a \
                 file system with extended attributes"
            );
            io::Error::new(e.kind(), text)
        })
    }
}

fn is_same_link(a: &Path, b: &Path) -> bool {
    fs::read_link(a).is_ok_and(|a| fs::read_link(b).is_ok_and(|b| a == b))
}

fn set_owner(path: &Path, entry: &Entry) -> io::Result<()> {
    // ID 0 stands for the user of the node.
    let is_root = geteuid().is_root();
    let [user, group] = [entry.user, entry.group].map(|id| (is_root || id != 0).then_some(id));
    let changed = lchown(path, user, group).or_else(|error| {
        if error.kind() != ErrorKind::InvalidInput {
            return Err(error);
        }
        let [user, group] = [user, group].map(|id| id.filter(|id| *id != OVERFLOW_ID));
        lchown(path, user, group)
    });
    changed.map_err(|e| {
        let text = format!(
            "cannot give it to {}:{}: {e}. Restore as root, or as a user with newuidmap and \
             ranges in /etc/subuid and /etc/subgid",
            entry.user, entry.group
        );
        io::Error::new(e.kind(), text)
    })
}
