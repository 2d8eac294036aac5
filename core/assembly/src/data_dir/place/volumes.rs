//! The rule for where the files of a provisioned volume are.
//!
//! The store has the path at which a volume was created, which may be another data directory's by
//! now. Its last component is unique, so a node looks for that name in its own storage.

use super::{is_same_file, record::Record, users::PODS_DIR};
use crate::Error;
use std::path::{Path, PathBuf};

#[cfg(feature = "worker")]
mod claim;

const DEFAULT_ROOT: &str = "storage";

/// The directories that hold the volumes of one data directory.
#[derive(Clone, Debug)]
pub(crate) struct VolumeRoots {
    dir: PathBuf,
    /// The storage paths other than the default one.
    others: Vec<PathBuf>,
    is_derived: bool,
}

impl VolumeRoots {
    /// Reads the roots of the data directory `dir`, which need not be locked.
    pub(crate) fn of(dir: &Path) -> Result<Self, Error> {
        let mut roots = Self {
            dir: dir.to_owned(),
            others: Vec::new(),
            is_derived: is_newly_restored(dir),
        };
        if let Some(record) = Record::read(dir)? {
            let is_copy = !record.has_inode_of(dir) && !is_same_file(&record.path, dir);
            let paths = record.storage_paths.iter();
            let own = paths.filter(|path| !is_copy || path.is_relative());
            roots.others = own.map(|path| dir.join(path)).collect();
            roots.is_derived |= record.is_derived || is_copy;
        }
        Ok(roots)
    }

    /// Returns the path of the volume that was created at `written`. It is missing if this data
    /// directory does not have the volume.
    pub(crate) fn locate(&self, written: &Path) -> PathBuf {
        let (Some(parent), Some(name)) = (written.parent(), written.file_name()) else {
            return written.to_owned();
        };
        // Earlier releases did not record their storage paths.
        let is_trusted = !self.is_derived && !self.is_of_another(parent);
        let in_default = self.dir.join(DEFAULT_ROOT).join(name);

        let as_written = is_trusted.then(|| written.to_owned());
        let mut candidates = Vec::from_iter(as_written);
        candidates.push(in_default);
        candidates.extend(self.contains(parent).then(|| written.to_owned()));
        candidates.extend(self.others.iter().map(|root| root.join(name)));

        // A link whose disk is gone is still the volume.
        let found = candidates
            .iter()
            .position(|path| path.symlink_metadata().is_ok());
        candidates.swap_remove(found.unwrap_or(0))
    }

    /// Returns whether `root` is one of these directories.
    pub(crate) fn contains(&self, root: &Path) -> bool {
        is_same_file(root, &self.dir.join(DEFAULT_ROOT))
            || self.others.iter().any(|own| is_same_file(own, root))
    }

    /// Returns whether `root` is, or was, the storage of a data directory at another path.
    fn is_of_another(&self, root: &Path) -> bool {
        if self.contains(root) {
            return false;
        }
        let is_data_dir = |dir: &&Path| ["id", "lock"].iter().all(|name| dir.join(name).is_file());
        match root.ancestors().find(is_data_dir) {
            Some(dir) => !is_same_file(dir, &self.dir),
            None => root.ends_with(DEFAULT_ROOT) && root.parent().is_some_and(|dir| !dir.exists()),
        }
    }
}

/// Returns whether a restore has filled a directory in which no pod has run yet.
fn is_newly_restored(dir: &Path) -> bool {
    dir.join(crate::machine::node_name::TAKEOVER_FILE).exists() && !dir.join(PODS_DIR).exists()
}
