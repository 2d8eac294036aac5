//! The deletion of the files that a data directory owns.

use super::{Directory, FILE, Ownership, candidates};
use crate::{
    Error,
    layout::{
        Layout, Pattern, Proof, TEMPORARY, matching,
        proof::{fits, is_own_entry},
    },
    place::is_same_file,
};
use luthier_env::lock;
use luthier_fstree::{MountTable, names};
use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

/// The depth to which the folders of plugins are searched for sockets.
const MAX_SOCKET_LEVELS: usize = 8;

impl<L: Layout> Directory<L> {
    /// Replaces the path with another that leads to the directory, such as the source of its bind
    /// mount. [`remove`](Self::remove) looks for mounts below that one. Any other path is ignored.
    ///
    /// The lock is kept, so no other process can use the directory before its removal.
    #[must_use]
    pub fn with_alias(mut self, path: PathBuf) -> Self {
        if is_same_file(&path, &self.path) {
            self.path = path;
        }
        self
    }

    /// Deletes the program's files, and then the directory if it is empty. Returns the relative
    /// paths of what stays. Symbolic links stay, and so does all that is behind them.
    ///
    /// # Errors
    /// Fails without a change if something is [mounted](Error::Mounted) inside. After any other
    /// failure the call can be repeated.
    pub fn remove(self) -> Result<Vec<PathBuf>, Error> {
        let root = self.path();
        check_mounts(root)?;

        let mut ownership = lock(&self.ownership);
        ownership.adopt_stored().map_err(|e| Error::io(root, e))?;
        // A second attempt would find the proofs gone.
        ownership.settle();
        ownership.remove_below("")?;
        ownership.may_write = false;

        let parents = L::PATHS
            .iter()
            .filter_map(|(path, ..)| Some(path.split_once('/')?.0));
        let directories = BTreeSet::from_iter(parents.chain(L::INPUTS.iter().copied()));
        let temporary = directories.iter().map(|name| format!("{name}/{TEMPORARY}"));
        for pattern in temporary.chain([TEMPORARY.to_owned()]) {
            matching(root, &pattern)
                .iter()
                .try_for_each(|path| remove(root, path))?;
        }
        remove(root, FILE)?;

        let mut kept = Vec::new();
        for name in names(root).map_err(|e| Error::io(root, e))? {
            let name = PathBuf::from(name);
            let path = root.join(&name);
            let is_shared = name.to_str().is_some_and(|name| directories.contains(name));
            if !is_shared || path.is_symlink() || !path.is_dir() {
                kept.push(name);
            } else if fs::remove_dir(&path).is_err() {
                match names(&path) {
                    Ok(inner) => kept.extend(inner.iter().map(|child| name.join(child))),
                    Err(_) => kept.push(name),
                }
            }
        }
        // It stays if it has files, is a mount point, or is in another user's directory.
        let _ = fs::remove_dir(root);
        Ok(kept)
    }

    /// Returns the entries of some subdirectories in which nothing is the program's.
    ///
    /// # Errors
    /// Fails if one cannot be listed.
    pub fn foreign_entries(&self, directories: &[&str]) -> Result<Vec<PathBuf>, Error> {
        let mut ownership = lock(&self.ownership);
        ownership
            .adopt_stored()
            .map_err(|e| Error::io(self.path(), e))?;
        ownership.settle();

        let owned = ownership.record.owned.iter();
        let used = BTreeSet::from_iter(owned.flat_map(|own| Path::new(own).ancestors()));
        let mut foreign = Vec::new();
        for directory in directories
            .iter()
            .filter(|name| self.path.join(name).is_dir())
        {
            let whole = self.path.join(directory);
            for name in names(&whole).map_err(|e| Error::io(&whole, e))? {
                let path = Path::new(directory).join(&name);
                if !used.contains(&*path) && !fits(TEMPORARY, &name.to_string_lossy()) {
                    foreign.push(path);
                }
            }
        }
        Ok(foreign)
    }

    /// Deletes the program's files in a subdirectory, and then the subdirectory if it is empty.
    ///
    /// # Errors
    /// Fails if a file cannot be removed. The call can be repeated.
    pub fn remove_own_files(&self, directory: &str) -> Result<(), Error> {
        let mut ownership = lock(&self.ownership);
        ownership.adopt();
        ownership.remove_below(directory)?;
        let _ = fs::remove_dir(self.path.join(directory));
        Ok(())
    }
}

impl<L: Layout> Ownership<L> {
    /// Adds the unrecorded trees that the layout recognizes.
    fn adopt_stored(&mut self) -> io::Result<()> {
        let mut unknown = candidates::<L>(&self.root);
        unknown.retain(|c| {
            matches!(c.proof, Proof::Stored)
                && !self.owns(&c.path)
                && !self.record.foreign.contains(&c.path)
        });
        if !unknown.is_empty() {
            let paths = unknown.into_iter().map(|c| c.path).collect();
            self.record.owned.extend(L::recognize(&self.root, paths)?);
        }
        Ok(())
    }

    fn remove_below(&self, directory: &str) -> Result<(), Error> {
        // Only paths that were found here, so that no record can point outside the directory.
        let mut found = candidates::<L>(&self.root);
        // The marker is last, so that the directory is still recognized after a failure.
        found.sort_by_key(|c| (c.path == L::MARKER, c.part == Some(L::BASE)));
        let found = found.into_iter().map(|c| (c.path, c.proof));
        // A restored volume may have any name.
        let mut volumes = Vec::new();
        for (pattern, _, proof) in L::PATHS {
            if let (Some((folder, _)), Proof::Stored) = (pattern.split_once('/'), proof) {
                volumes.extend(matching(&self.root, &format!("{folder}/*")));
            }
        }
        volumes.retain(|path| self.owns(path));
        let volumes = volumes.into_iter().map(|path| (path, Proof::Stored));

        for (path, proof) in volumes.chain(found) {
            let is_tree = proof.is_of_directory();
            let whole = self.root.join(&path);
            if !Path::new(&path).starts_with(directory) || (whole.is_dir() && !is_tree) {
                continue;
            }
            let is_empty = fs::read_dir(&whole).is_ok_and(|mut entries| entries.next().is_none());
            if let Some(patterns) = proof.own_entries()
                && self.owns(&path)
                && whole.is_dir()
            {
                if !is_linked(&whole) {
                    remove_entries(&whole, proof, patterns).map_err(|e| Error::io(&whole, e))?;
                }
            } else if self.owns(&path) || (is_empty && !matches!(proof, Proof::Stored)) {
                remove(&self.root, &path)?;
            }
        }
        Ok(())
    }
}

fn check_mounts(root: &Path) -> Result<(), Error> {
    let mounts = match MountTable::read() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read.map_err(|e| Error::io(root, e))?,
    };
    let Some(mount) = mounts.within(root).find(|mount| mount.point != root) else {
        return Ok(());
    };
    Err(Error::Mounted(mount.point.clone()))
}

/// Removes a file or a tree, unless it is a link or behind one.
fn remove(root: &Path, path: &str) -> Result<(), Error> {
    let path = root.join(path);
    if is_linked(&path) {
        return Ok(());
    }
    luthier_fstree::remove(&path).map_err(|e| Error::io(&path, e))
}

fn is_linked(path: &Path) -> bool {
    path.ancestors().take(2).any(Path::is_symlink)
}

/// Removes the program's entries, and then the directory unless it has others.
fn remove_entries(directory: &Path, proof: Proof, patterns: &[Pattern]) -> io::Result<()> {
    luthier_fstree::remove_matching(directory, |name| {
        fits(TEMPORARY, name) || is_own_entry(patterns, name)
    })?;
    if matches!(proof, Proof::Beside(_, Proof::SpecialFiles(_))) {
        luthier_fstree::remove_special_files(directory, MAX_SOCKET_LEVELS)?;
    }
    Ok(())
}
