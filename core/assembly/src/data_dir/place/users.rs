//! The data directories that are in use on this machine.
//!
//! The kernel is asked, because its paths of mounts and open files follow a rename, and because it
//! also knows the processes of releases that recorded no path.

use super::{has_id, is_same_file, record::Record};
use crate::data_dir::LOCK_FILE;
use luthier_fstree::MountTable;
pub(super) use luthier_fstree::readable_entries as entries;
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

pub(super) const NODE_DIR: &str = "agent";
pub(super) const PODS_DIR: &str = "agent/pods";
const LOGS_DIR: &str = "agent/logs";
/// The bit in the mode of a link in `/proc/PID/fd` that marks a descriptor for writing.
const WRITE_BIT: u32 = 0o200;
/// A server opens its lock, and a shim its logs, before it accepts connections.
const MAX_EARLY_DESCRIPTORS: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Use {
    /// Pods have mounts or open logs in the directory.
    Pods,
    /// Pods write to logs that were deleted from this path.
    DeletedFiles,
    /// A process has the directory's lock file open.
    Lock,
}

/// Paths that may be data directories, with their uses.
#[derive(Debug, Default)]
pub(super) struct Users(BTreeSet<(Use, PathBuf)>);

impl Users {
    /// Reads the mounts, and the first descriptors of Luthier's own processes. The files that other
    /// programs have open cost nothing.
    pub(super) fn survey() -> Self {
        let descriptors =
            |process: PathBuf| entries(&process.join("fd")).take(MAX_EARLY_DESCRIPTORS);
        Self::of(own_processes().flat_map(descriptors))
    }

    /// Reads every descriptor that this process may inspect, and so also finds the logs of a
    /// container daemon and the lock of a program that embeds Luthier.
    pub(super) fn survey_all() -> Self {
        Self::of(processes().flat_map(|process| entries(&process.join("fd"))))
    }

    fn of(descriptors: impl Iterator<Item = PathBuf>) -> Self {
        let table = MountTable::read();
        let mounts = table.iter().flat_map(MountTable::mounts);
        let mounted = mounts.filter_map(|mount| Some((Use::Pods, above(&mount.point, PODS_DIR)?)));

        let opened = descriptors.filter_map(|descriptor| use_of(&descriptor));
        Self(mounted.chain(opened).collect())
    }

    pub(super) fn has(&self, wanted: Use, dir: &Path) -> bool {
        let mut all = self.0.iter();
        all.any(|(found, path)| *found == wanted && is_same_file(path, dir))
    }

    /// Returns the directories other than `own` that a server, an agent or pods are using.
    pub(super) fn others(&self, own: &Path) -> Vec<PathBuf> {
        let own_user = fs::metadata(own).map_or(0, |found| found.uid());
        let counts = |(found, dir): &&(Use, PathBuf)| {
            // Any user can make a directory with another's ID.
            let is_trusted = fs::metadata(dir).is_ok_and(|it| [0, own_user].contains(&it.uid()));
            is_trusted
                && !is_same_file(dir, own)
                && match found {
                    Use::Pods => true,
                    Use::DeletedFiles => false,
                    Use::Lock => !is_unsettled_copy(dir),
                }
        };
        self.0
            .iter()
            .filter(counts)
            .map(|(_, dir)| dir.clone())
            .collect()
    }

    /// Returns the directories whose lock file is open, regardless of their owner.
    #[cfg(feature = "server")]
    pub(super) fn locked(self) -> impl Iterator<Item = PathBuf> {
        self.0
            .into_iter()
            .filter_map(|(found, dir)| (found == Use::Lock).then_some(dir))
    }

    pub(super) fn other_with_id(&self, own: &Path, id: &str) -> Option<PathBuf> {
        self.others(own).into_iter().find(|dir| has_id(dir, id))
    }
}

/// Returns whether `dir` is a copy that is about to give up its original's ID.
fn is_unsettled_copy(dir: &Path) -> bool {
    let Ok(Some(record)) = Record::read(dir) else {
        return false;
    };
    !record.place.has_inode_of(dir) || record.copy_of.is_some_and(|of| has_id(dir, &of.id))
}

/// Returns the path that the data directory had when the pods under `id` were started, if any run.
pub(super) fn path_known_to_pods(dir: &Path, id: &str) -> Option<PathBuf> {
    let own_user = fs::metadata(dir.join(NODE_DIR)).ok()?.uid();
    own_processes().find_map(|process| {
        let line = fs::read_to_string(process.join("cmdline")).ok()?;
        let sandbox = Path::new(line.strip_prefix("luthier-shim\0")?.split('\0').next()?);
        if !sandbox.parent()?.ends_with(id) || fs::metadata(sandbox).ok()?.uid() != own_user {
            return None;
        }

        let record = fs::read(sandbox.join("sandbox.json")).ok()?;
        let record: Value = serde_json::from_slice(&record).ok()?;
        above(Path::new(record["log_directory"].as_str()?), LOGS_DIR)
    })
}

fn use_of(descriptor: &Path) -> Option<(Use, PathBuf)> {
    let file = fs::read_link(descriptor).ok()?;
    let found = if file.ends_with(LOCK_FILE) {
        (Use::Lock, file.parent()?.to_owned())
    } else if file.to_string_lossy().ends_with(" (deleted)") {
        (Use::DeletedFiles, above(&file, LOGS_DIR)?)
    } else {
        (Use::Pods, above(&file, LOGS_DIR)?)
    };

    // A reader is a log collector, or the `cp` that makes a copy.
    let mode = fs::symlink_metadata(descriptor).ok()?.mode();
    (mode & WRITE_BIT != 0).then_some(found)
}

/// Returns the data directory in whose subdirectory `inner`, of two components, `file` lies.
fn above(file: &Path, inner: &str) -> Option<PathBuf> {
    let inner = file.ancestors().skip(1).find(|dir| dir.ends_with(inner))?;
    Some(inner.parent()?.parent()?.to_owned())
}

/// Returns the processes of this program, of the `luthier` binary, and of their shims.
fn own_processes() -> impl Iterator<Item = PathBuf> {
    let own = fs::read("/proc/self/comm").unwrap_or_default();
    processes().filter(move |process| {
        fs::read(process.join("comm")).is_ok_and(|name| name.starts_with(b"luthier") || name == own)
    })
}

fn processes() -> impl Iterator<Item = PathBuf> {
    entries(Path::new("/proc")).filter(|path| {
        let name = path.file_name().unwrap_or_default();
        name.as_encoded_bytes().iter().all(u8::is_ascii_digit)
    })
}
