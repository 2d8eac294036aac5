//! The restore of items or their parts, each of which appears only once it is complete and synced.

use super::{copy_file, describe, has_content, rename, system};
use crate::{
    backup::{
        index::{self, Bytes, Content, Entry, Item, Line, Role, at, damaged},
        progress::Meter,
    },
    create_private_dir,
};
use luthier_env::{Right, Rights};
use luthier_fstree::attributes;
use nix::{
    fcntl::AT_FDCWD,
    sys::{
        stat::{UtimensatFlags, utimensat},
        time::TimeSpec,
    },
};
use std::{
    collections::BTreeMap,
    ffi::{CStr, CString},
    fs::{self, File, Permissions},
    io::{self, ErrorKind},
    mem,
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
    Ok(luthier_fstree::is_vacant(path)? || is_interrupted(path))
}

/// Returns whether `path` is a directory that a restore has begun to fill, and not completed.
pub fn is_interrupted(path: &Path) -> bool {
    path.join(STAGING).symlink_metadata().is_ok()
}

/// Returns whether an entry of a folder of items belongs to the file system or to an interrupted
/// restore, and so is not to be saved.
pub fn is_reserved_name(name: &str) -> bool {
    name == STAGING || name == "lost+found"
}

/// The destinations of items and of folders in them, by their paths in the backup.
pub(in crate::backup) struct Parts<'a> {
    pub(in crate::backup) backup: &'a Path,
    pub(in crate::backup) targets: &'a BTreeMap<PathBuf, Option<PathBuf>>,
    /// Whether the folders that a volume's target has are filled too.
    pub(in crate::backup) fills_folders: bool,
}

impl Parts<'_> {
    /// Restores the parts of a plain copy, which no index lists and whose files carry their own
    /// metadata. Returns the number of files that were left out.
    pub(in crate::backup) fn restore_unlisted(&self, item: &Item) -> io::Result<u64> {
        let mut left_out = 0;
        for (key, copy) in self.begin(item)? {
            left_out += copy.add_unlisted().map_err(at(&copy.target))?;
            for (inner, _) in self.within(key).skip(1) {
                let inside = inner.strip_prefix(key).map_err(io::Error::other)?;
                luthier_fstree::remove(copy.root.join(inside))?;
            }
            copy.finish()?;
        }
        Ok(left_out)
    }

    pub(in crate::backup) fn extract(&self, meter: &mut Meter) -> io::Result<()> {
        let mut item = PathBuf::new();
        let mut copies = BTreeMap::new();
        index::read(self.backup, |line| {
            match line {
                Line::Item(next) => {
                    mem::take(&mut copies)
                        .into_values()
                        .try_for_each(Extraction::finish)?;
                    item = next.path.as_path().to_owned();
                    copies = self.begin(&next)?;
                    if !copies.is_empty() {
                        meter.begin("restoring", &item);
                    }
                }
                Line::Entry(mut entry) => {
                    if let Some((key, inside)) = self.split(&entry.path.below(&item))
                        && let Some(copy) = copies.get_mut(key)
                    {
                        let source = self.find_content(&item, key, &mut entry, meter)?;
                        entry.path = inside;
                        copy.add(entry, &source, meter)?;
                    }
                }
                Line::Summary(_) => {}
            }
            Ok(())
        })?;
        copies.into_values().try_for_each(Extraction::finish)
    }

    /// Begins all parts of an item at once, so that each shows an interruption until it is complete.
    fn begin(&self, item: &Item) -> io::Result<BTreeMap<&Path, Extraction>> {
        let mut copies = BTreeMap::new();
        for (key, target) in self.within(item.path.as_path()) {
            let Some(target) = target else { continue };
            if key != item.path.as_path() {
                // Staged beside its target, it would mark the folder around it as incomplete.
                create_private_dir(target).map_err(at(target))?;
            }
            let begun = Extraction::begin(self.backup.join(key), target, item.role);
            let mut copy = begun.map_err(at(target))?;
            copy.fills_folders = self.fills_folders && item.role == Role::Volume;
            copies.insert(key.as_path(), copy);
        }
        Ok(copies)
    }

    fn within(&self, outer: &Path) -> impl Iterator<Item = (&PathBuf, &Option<PathBuf>)> {
        let from_outer = self.targets.range(outer.to_owned()..);
        from_outer.take_while(move |(key, _)| key.starts_with(outer))
    }

    /// Returns the innermost part around a path in the backup, and the path below that.
    fn split(&self, path: &Path) -> Option<(&Path, Bytes)> {
        let mut outward = path.ancestors();
        let (key, _) = outward.find_map(|outer| self.targets.get_key_value(outer))?;
        Some((key, path.strip_prefix(key).ok()?.into()))
    }

    /// Returns the file with the content of an entry of the part `key`. A hard link is made relative
    /// to that part, or becomes a copy if its first name is in another.
    fn find_content(
        &self,
        item: &Path,
        key: &Path,
        entry: &mut Entry,
        meter: &mut Meter,
    ) -> io::Result<PathBuf> {
        let Content::HardLink(first) = &entry.content else {
            return Ok(self.backup.join(entry.path.below(item)));
        };
        if !first.stays_below() {
            return Err(damaged());
        }

        let first = first.below(item);
        let source = self.backup.join(&first);
        entry.content = match self.split(&first) {
            Some((part, inside)) if part == key => Content::HardLink(inside),
            _ => describe(&source, meter).map_err(at(&source))?,
        };
        Ok(source)
    }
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
    fills_folders: bool,
    /// The folders below the root that the target has, if those are filled.
    found: Vec<Entry>,
    rights: Rights,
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
            fills_folders: false,
            found: Vec::new(),
            rights: Rights::probe(),
        })
    }

    fn add(&mut self, entry: Entry, source: &Path, meter: &mut Meter) -> io::Result<()> {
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
        self.create(&entry, source, meter)
            .map_err(at(&entry.path.below(&self.target)))?;
        if entry.content == Content::Directory {
            let inside = entry.path.as_path();
            if self.fills_folders && !self.open.is_empty() && self.has_folder(inside) {
                self.found.push(entry.clone());
            }
            self.open.push(entry);
        }
        Ok(())
    }

    /// Returns whether the target has a folder at `inside`, to which no link leads.
    fn has_folder(&self, inside: &Path) -> bool {
        let is_folder =
            |path| fs::symlink_metadata(self.target.join(path)).is_ok_and(|it| it.is_dir());
        let mut folders = inside.ancestors().filter(|path| path.parent().is_some());
        !inside.starts_with(STAGING) && folders.all(is_folder)
    }

    /// Copies the source with the metadata of its own files, for an index that lists none.
    fn add_unlisted(&self) -> io::Result<u64> {
        if self.source.is_symlink() && self.role == Role::Volume {
            symlink(fs::read_link(&self.source)?, &self.root).map(|()| 0)
        } else if self.source.is_dir() {
            luthier_fstree::copy(&self.source.canonicalize()?, &self.root)
                .map_err(|error| self.rights.explain(Right::Owners, error))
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
        self.move_entries(&self.root, &self.target)?;

        let target = self.target.canonicalize()?;
        let root = self.open.first().filter(|_| self.role != Role::Server);
        for folder in self.found.iter().rev().chain(root) {
            match self.set_metadata(&folder.path.below(&target), folder) {
                // The root of a disk may belong to the administrator who has mounted it.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                other => other?,
            }
        }
        Ok(())
    }

    /// Moves the entries that the folder `to` lacks.
    fn move_entries(&self, from: &Path, to: &Path) -> io::Result<()> {
        // Some file systems skip entries of a directory that shrinks while it is read.
        let mut has_moved = true;
        while mem::take(&mut has_moved) {
            for child in fs::read_dir(from)? {
                let child = child?;
                let target = to.join(child.file_name());
                match fs::symlink_metadata(&target) {
                    Err(_) => {}
                    Ok(found) if !found.is_dir() || !self.fills_folders => continue,
                    // A pod may have saved a folder under the name of the staging directory.
                    Ok(_) if child.file_name() == STAGING => continue,
                    Ok(_) if child.file_type()?.is_dir() => {
                        self.move_entries(&child.path(), &target)?;
                        continue;
                    }
                    Ok(_) => fs::remove_dir(&target).map_err(at(&target))?,
                }
                rename(&child.path(), &target)?;
                has_moved = true;
            }
        }
        Ok(())
    }

    fn create(&self, entry: &Entry, source: &Path, meter: &mut Meter) -> io::Result<()> {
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
                fs::metadata(source).map_err(at(source))?;
                copy_file(source, *size, &path, meter)?;
                if !has_content(&path, &entry.content, meter)? {
                    return Err(at(source)(io::Error::other(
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
            set_owner(path, entry, self.rights)?;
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

fn set_owner(path: &Path, entry: &Entry, rights: Rights) -> io::Result<()> {
    // ID 0 stands for the user of the node.
    let is_root = rights.is_root();
    let [user, group] = [entry.user, entry.group].map(|id| (is_root || id != 0).then_some(id));
    let changed = lchown(path, user, group).or_else(|error| {
        if error.kind() != ErrorKind::InvalidInput {
            return Err(error);
        }
        let [user, group] = [user, group].map(|id| id.filter(|id| *id != OVERFLOW_ID));
        lchown(path, user, group)
    });
    changed.map_err(|e| {
        let remedy = match rights.require(Right::Owners) {
            Err(missing) if is_root => format!("with {missing}"),
            _ => "as root, or as a user with newuidmap and ranges in /etc/subuid and /etc/subgid"
                .to_owned(),
        };
        let text = format!(
            "cannot give it to {}:{}: {e}. Restore {remedy}",
            entry.user, entry.group
        );
        io::Error::new(e.kind(), text)
    })
}
