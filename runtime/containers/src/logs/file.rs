//! The files of one container's log.

use luthier_fstree::Usage;
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The log of one container: the file that the runtime writes, and the rotated ones beside it.
///
/// Its methods use the machine's disk, and those that are not `async` block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogFile(PathBuf);

impl LogFile {
    /// Names a log by its absolute path: the sandbox's `log_directory` and the container's `log_path`.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// Returns the path of the file that the runtime writes.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the files that exist, oldest first.
    ///
    /// Only regular files count: a container that mounts the directory can put anything there.
    pub fn files(&self) -> Vec<PathBuf> {
        let current = self.0.file_name().unwrap_or_default().to_string_lossy();
        let directory = self.0.parent().and_then(|parent| fs::read_dir(parent).ok());
        let entries = directory.into_iter().flatten().flatten();
        let mut rotated: Vec<(u64, PathBuf)> = entries
            .filter_map(|e| {
                let name = e.file_name().into_string().ok()?;
                let suffix = name.strip_prefix(&*current)?.strip_prefix('.')?;
                Some((suffix.replacen('-', "", 1).parse().ok()?, e.path()))
            })
            .collect();
        rotated.sort();

        let mut all: Vec<_> = rotated.into_iter().map(|(_, path)| path).collect();
        all.push(self.0.clone());
        all.retain(|path| fs::symlink_metadata(path).is_ok_and(|found| found.is_file()));
        all
    }

    /// Returns the size of all its files.
    pub fn usage(&self) -> Usage {
        let all = self.files().into_iter().flat_map(fs::metadata);
        all.fold(Usage::default(), |sum, file| sum + Usage::of_file(&file))
    }

    /// Removes all its files. A failure is logged.
    pub fn remove(&self) {
        for file in self.files() {
            match fs::remove_file(&file) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(file = %file.display(), "cannot remove the log file: {e}");
                }
                _ => {}
            }
        }
    }
}
