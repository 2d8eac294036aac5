//! The names and the retention of one server's snapshot files.

use crate::reader::Reader;
use luthier_env::{Disk, WallTime};
use luthier_store_recovery::snapshot;
use std::io;

/// The [snapshot] files of one server, in a directory that may have other files too.
///
/// A file is named by a prefix and the Unix time in seconds. While it is being written, its name
/// is `.NAME.SUFFIX`.
#[derive(Clone, Debug)]
pub struct Series {
    prefix: String,
    retention: usize,
}

impl Series {
    /// Creates a series that keeps `retention` files, or all if that is 0.
    pub fn new(prefix: impl Into<String>, retention: usize) -> Self {
        Self {
            prefix: prefix.into(),
            retention,
        }
    }

    /// Returns the name of the file that is saved at `time`.
    pub fn name(&self, time: WallTime) -> String {
        format!("{}{}", self.prefix, time.0 / 1_000_000_000)
    }

    /// Returns the files to remove once `newest` is saved: the oldest beyond the retention, and
    /// those that were interrupted. `newest` stays, whatever time is in its name. Blocks.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub fn obsolete(&self, disk: &dyn Disk, newest: &str) -> io::Result<Vec<String>> {
        let mut obsolete = Vec::new();
        let mut older = Vec::new();
        for name in disk.list()? {
            if let Some(time) = self.time(&name) {
                // k3s uses the same names for files of another format.
                if name != newest && Reader::open(disk, &name).is_ok_and(snapshot::has_magic) {
                    older.push((time, name));
                }
            } else if self.is_interrupted(disk, &name) {
                obsolete.push(name);
            }
        }

        if let Some(kept) = self.retention.checked_sub(1) {
            older.sort();
            obsolete.extend(older.into_iter().rev().skip(kept).map(|(_, name)| name));
        }
        Ok(obsolete)
    }

    fn time(&self, name: &str) -> Option<u64> {
        name.strip_prefix(&self.prefix)?.parse().ok()
    }

    fn is_interrupted(&self, disk: &dyn Disk, name: &str) -> bool {
        let parts = name
            .strip_prefix('.')
            .and_then(|rest| rest.rsplit_once('.'));
        parts.is_some_and(|(target, _)| self.time(target).is_some())
            && Reader::open(disk, name)
                .is_ok_and(|file| file.length == 0 || snapshot::has_magic(file))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_env::MemoryDisk;

    fn disk_with(names: &[&str]) -> MemoryDisk {
        let disk = MemoryDisk::new();
        for name in names {
            disk.create(name).unwrap().write(0, b"LUTHSNAP").unwrap();
        }
        disk
    }

    #[test]
    fn only_this_servers_interrupted_snapshots_are_removed() {
        let disk = disk_with(&[".a-1.x", ".a-2-1.x", "a-1"]);
        assert_eq!(
            Series::new("a-", 0).obsolete(&disk, "a-2").unwrap(),
            [".a-1.x"]
        );
    }

    #[test]
    fn pruning_keeps_the_snapshot_just_saved_and_all_foreign_files() {
        let disk = disk_with(&["a-1", "a-9", "a-10", "a-2-5", "a-3.saved", "b-1"]);
        disk.create("a-4").unwrap().write(0, b"of k3s").unwrap();
        for (retention, expected) in [(0, &[][..]), (2, &["a-9"])] {
            assert_eq!(
                Series::new("a-", retention).obsolete(&disk, "a-1").unwrap(),
                expected
            );
        }
    }
}
