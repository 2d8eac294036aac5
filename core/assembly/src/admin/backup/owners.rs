//! The owners of files as pods see them, where the disk shows others.

use crate::{DataDir, Error, remote::guard::POSITION_FILE};
use luthier_directory::backup::Entry;
use nix::unistd::{getegid, geteuid};
use std::{fs, os::unix::fs::MetadataExt, path::Path};

pub(super) struct PodOwners {
    /// The IDs of the node's user, who is root for pods. They are 0 in the node's namespaces.
    user: u32,
    group: u32,
    #[cfg(feature = "rootless")]
    translation: luthier_rootless::IdTranslation,
    /// The files that a node without root has handed to its user while it is down.
    #[cfg(feature = "rootless")]
    recorded: luthier_rootless::RecordedOwners,
}

impl PodOwners {
    #[cfg_attr(
        not(feature = "rootless"),
        allow(clippy::unnecessary_wraps, reason = "there is no record")
    )]
    pub(super) fn of(dir: &Path) -> Result<Self, Error> {
        // Each start replaces this file, so it belongs to the user who last ran the node.
        let (user, group) = match fs::metadata(dir.join(POSITION_FILE)) {
            Ok(found) if DataDir::has_own(dir, POSITION_FILE) => (found.uid(), found.gid()),
            _ => (geteuid().as_raw(), getegid().as_raw()),
        };
        Ok(Self {
            user,
            group,
            #[cfg(feature = "rootless")]
            translation: luthier_rootless::IdTranslation::of(user, group),
            #[cfg(feature = "rootless")]
            recorded: if DataDir::has_own(dir, "owners") {
                luthier_rootless::RecordedOwners::read(&dir.join("owners"))
                    .map_err(|e| Error::caused(crate::ErrorKind::DataDir, &e))?
            } else {
                luthier_rootless::RecordedOwners::default()
            },
        })
    }

    /// Corrects an entry of the item at the path `item` in the data directory.
    #[cfg_attr(
        not(feature = "rootless"),
        expect(unused_variables, reason = "there is no record")
    )]
    pub(super) fn correct(&self, item: &Path, entry: &mut Entry) {
        if self.user != 0 {
            if entry.user == self.user {
                entry.user = 0;
            }
            if entry.group == self.group {
                entry.group = 0;
            }
            #[cfg(feature = "rootless")]
            {
                (entry.user, entry.group) = self.translation.inside(entry.user, entry.group);
            }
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
