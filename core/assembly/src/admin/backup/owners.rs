//! The owners of files as pods see them, where the disk shows others.

use super::index::Entry;
use crate::Error;
use nix::unistd::{getegid, geteuid};
use std::{fs, os::unix::fs::MetadataExt, path::Path};

/// The record of the files that a node without root has handed to its user while it is down.
const RECORD_FILE: &str = "owners";

pub(super) struct PodOwners {
    /// The IDs of the node's user, who is root for pods.
    user: u32,
    group: u32,
    #[cfg(feature = "rootless")]
    recorded: luthier_rootless::RecordedOwners,
}

impl PodOwners {
    pub(super) fn of(dir: &Path) -> Result<Self, Error> {
        let record = dir.join(RECORD_FILE);
        let (user, group) = match fs::metadata(&record) {
            Ok(found) => (found.uid(), found.gid()),
            Err(_) if geteuid().is_root() => (0, 0),
            Err(_) => (geteuid().as_raw(), getegid().as_raw()),
        };
        Ok(Self {
            user,
            group,
            #[cfg(feature = "rootless")]
            recorded: luthier_rootless::RecordedOwners::read(&record)
                .map_err(|e| Error::caused(crate::ErrorKind::DataDir, &e))?,
        })
    }

    /// Corrects an entry of the item at the path `item` in the data directory.
    #[cfg_attr(
        not(feature = "rootless"),
        expect(unused_variables, reason = "there is no record")
    )]
    pub(super) fn correct(&self, item: &Path, entry: &mut Entry) {
        if entry.user == self.user {
            entry.user = 0;
        }
        if entry.group == self.group {
            entry.group = 0;
        }

        #[cfg(feature = "rootless")]
        if let Some(real) =
            self.recorded
                .get(&entry.path.below(item), entry.user, entry.group, entry.mode)
        {
            entry.user = real.user;
            entry.group = real.group;
            entry.mode = real.mode;
            if !real.capabilities.is_empty() {
                entry.attributes.push((
                    b"security.capability".to_vec().into(),
                    real.capabilities.into(),
                ));
            }
        }
    }
}
