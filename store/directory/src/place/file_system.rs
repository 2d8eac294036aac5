//! The identity of a file system, whose clone has the same inodes.

use serde::{Deserialize, Serialize};
use std::path::Path;

/// The magic numbers of ext4, Btrfs and ZFS. Others, such as XFS, derive their ID from the device.
#[cfg(target_os = "linux")]
const TYPES_WITH_LASTING_IDS: [u32; 3] = [0xef53, 0x9123_683e, 0x2fc1_2fc1];

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct FileSystem {
    /// A snapshot of Btrfs or ZFS has its own. One of a block device keeps its original's.
    id: Option<u64>,
    /// The number of its block device, which may change with a reboot.
    device: Option<u64>,
}

impl FileSystem {
    #[cfg(target_os = "linux")]
    pub(super) fn of(dir: &Path) -> Self {
        use nix::sys::{stat::major, statfs::statfs, statvfs::statvfs};
        use std::{fs, os::unix::fs::MetadataExt};

        let has_lasting_id = statfs(dir).is_ok_and(|found| {
            TYPES_WITH_LASTING_IDS.contains(&(found.filesystem_type().0 as u32))
        });
        let id = statvfs(dir).ok().map(|found| found.filesystem_id() as _);
        let device = fs::metadata(dir).ok().map(|found| found.dev());
        Self {
            id: id.filter(|_| has_lasting_id),
            // Each mount of a file system without a device draws a new number.
            device: device.filter(|device| major(*device) != 0),
        }
    }

    /// Returns an unknown identity: other systems do not promise which of their numbers last.
    #[cfg(not(target_os = "linux"))]
    pub(super) fn of(_dir: &Path) -> Self {
        Self::default()
    }

    pub(super) fn is_on_a_disk(&self) -> bool {
        self.id.is_some() || self.device.is_some()
    }

    /// A disk that is attached again under another number cannot be told from its clone.
    pub(super) fn differs_from(&self, now: &Self, is_same_boot: bool) -> bool {
        has_changed(self.id, now.id) || (is_same_boot && has_changed(self.device, now.device))
    }
}

fn has_changed(before: Option<u64>, now: Option<u64>) -> bool {
    before.zip(now).is_some_and(|(before, now)| before != now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clone_differs_from_its_original_and_a_renumbered_disk_does_not() {
        let before = FileSystem {
            id: Some(1),
            device: Some(1),
        };

        for (case, id, device, is_same_boot, expected) in [
            ("restart", Some(1), Some(1), true, false),
            ("reboot", Some(1), Some(2), false, false),
            ("unknown", None, None, true, false),
            ("snapshot of the device", Some(1), Some(2), true, true),
            ("snapshot of Btrfs", Some(2), None, false, true),
        ] {
            let now = FileSystem { id, device };
            assert_eq!(before.differs_from(&now, is_same_boot), expected, "{case}");
        }
    }
}
