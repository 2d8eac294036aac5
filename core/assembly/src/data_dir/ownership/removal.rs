//! The deletion of the files that a data directory owns.

use super::{FILE, Ownership, candidates, matching};
use crate::{
    DataDir, Error, ErrorKind,
    data_dir::{
        explain,
        layout::{INPUTS, LAYOUT, Part, TEMPORARY, VOLUMES},
        proof::{Pattern, Proof, fits, is_own_entry},
    },
};
use luthier_env::lock;
use luthier_fstree::{MountTable, names};
use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The depth to which the folders of plugins are searched for sockets.
const MAX_SOCKET_LEVELS: usize = 8;

impl DataDir {
    /// Deletes the files that Luthier has created here, volumes included, and then the directory if
    /// it is empty. Returns the relative paths of what stays. Blocks.
    ///
    /// Remove a node's pods first. Symbolic links stay, and so does all that is behind them.
    ///
    /// # Errors
    /// Fails without a change if a clone of this value exists, or something is mounted inside. After
    /// any other failure the call can be repeated.
    pub fn remove(self) -> Result<Vec<PathBuf>, Error> {
        let root = self.path();
        if Arc::strong_count(&self.lock) > 1 {
            let message = format!("{} is in use: stop its users first", root.display());
            return Err(Error::message(ErrorKind::DataDir, message));
        }
        check_mounts(root)?;

        let mut ownership = lock(&self.lock.ownership);
        ownership.adopt_stored().map_err(|e| explain(root, &e))?;
        // A second attempt would find the proofs gone.
        ownership.settle();
        ownership.remove_below("")?;
        ownership.may_write = false;

        let parents = LAYOUT
            .iter()
            .filter_map(|(path, ..)| Some(path.split_once('/')?.0));
        let directories = BTreeSet::from_iter(parents.chain(INPUTS));
        let temporary = directories.iter().map(|name| format!("{name}/{TEMPORARY}"));
        for pattern in temporary.chain([TEMPORARY.to_owned()]) {
            matching(root, &pattern)
                .iter()
                .try_for_each(|path| remove(root, path))?;
        }
        remove(root, FILE)?;

        let mut kept = Vec::new();
        for name in names(root).map_err(|e| explain(root, &e))? {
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

    /// Returns the entries of some subdirectories in which nothing is Luthier's.
    #[cfg(feature = "rootless")]
    pub(in crate::data_dir) fn foreign_entries(
        &self,
        directories: &[&str],
    ) -> Result<Vec<PathBuf>, Error> {
        let mut ownership = lock(&self.lock.ownership);
        ownership
            .adopt_stored()
            .map_err(|e| explain(self.path(), &e))?;
        ownership.settle();

        let owned = ownership.record.owned.iter();
        let used = BTreeSet::from_iter(owned.flat_map(|own| Path::new(own).ancestors()));
        let mut foreign = Vec::new();
        for directory in directories.iter().filter(|name| self.join(name).is_dir()) {
            let whole = self.join(directory);
            for name in names(&whole).map_err(|e| explain(&whole, &e))? {
                let path = Path::new(directory).join(&name);
                if !used.contains(&*path) && !fits(TEMPORARY, &name.to_string_lossy()) {
                    foreign.push(self.join(path));
                }
            }
        }
        Ok(foreign)
    }

    /// Deletes Luthier's files in a subdirectory, and then the subdirectory if it is empty.
    #[cfg(feature = "rootless")]
    pub(crate) fn remove_own_files(&self, directory: &str) -> Result<(), Error> {
        let mut ownership = lock(&self.lock.ownership);
        ownership.adopt();
        ownership.remove_below(directory)?;
        let _ = fs::remove_dir(self.join(directory));
        Ok(())
    }
}

impl Ownership {
    fn remove_below(&self, directory: &str) -> Result<(), Error> {
        // Only paths that were found here, so that no record can point outside the directory.
        let mut found = candidates(&self.root);
        // The ID is last, so that the directory is still recognized after a failure.
        found.sort_by_key(|c| (c.part == Part::Directory, c.path == "id"));
        let found = found.into_iter().map(|c| (c.path, c.proof));
        // A restored volume may have any name.
        let mut volumes = matching(&self.root, &format!("{VOLUMES}/*"));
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
                    remove_entries(&whole, proof, patterns).map_err(|e| explain(&whole, &e))?;
                }
            } else if self.owns(&path) || (is_empty && !path.starts_with(VOLUMES)) {
                remove(&self.root, &path)?;
            }
        }
        Ok(())
    }
}

fn check_mounts(root: &Path) -> Result<(), Error> {
    let mounts = match MountTable::read() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read.map_err(|e| explain(root, &e))?,
    };
    let Some(mount) = mounts.within(root).find(|mount| mount.point != root) else {
        return Ok(());
    };
    let message = format!(
        "{} is a mount point, and may hold files from elsewhere: unmount it, and try again",
        mount.point.display()
    );
    Err(Error::message(ErrorKind::DataDir, message))
}

/// Removes a file or a tree, unless it is a link or behind one.
fn remove(root: &Path, path: &str) -> Result<(), Error> {
    let path = root.join(path);
    if is_linked(&path) {
        return Ok(());
    }
    luthier_fstree::remove(&path).map_err(|e| explain(&path, &e))
}

fn is_linked(path: &Path) -> bool {
    path.ancestors().take(2).any(Path::is_symlink)
}

/// Removes Luthier's entries, and then the directory unless it has others.
fn remove_entries(directory: &Path, proof: Proof, patterns: &[Pattern]) -> io::Result<()> {
    luthier_fstree::remove_matching(directory, |name| {
        fits(TEMPORARY, name) || is_own_entry(patterns, name)
    })?;
    if matches!(proof, Proof::Beside(_, Proof::SpecialFiles(_))) {
        luthier_fstree::remove_special_files(directory, MAX_SOCKET_LEVELS)?;
    }
    Ok(())
}
