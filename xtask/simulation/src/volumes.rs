//! The data in local volumes, and the invariant that none is removed while it is wanted.
//!
//! Nodes keep their volumes in real directories, so this state outlives every store.

use crate::objects::{Object, Objects};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// The file that stands for what pods have written.
const DATA_FILE: &str = "data";

#[derive(Debug, Default)]
pub(crate) struct Volumes {
    /// The directories of volumes that were bound, in any store, and have not been given up since.
    wanted: BTreeSet<PathBuf>,
    /// The directories whose claims were deleted under the policy Delete. A restore brings back
    /// their objects, but not their data.
    given_up: BTreeSet<PathBuf>,
    /// Whether the store may describe an earlier state of the disks.
    is_store_replaced: bool,
    bound: u64,
}

impl Volumes {
    /// Returns the number of volumes that have had data.
    pub(crate) fn bound(&self) -> u64 {
        self.bound
    }

    pub(crate) fn removed(&self) -> u64 {
        self.given_up.iter().filter(|path| !path.exists()).count() as u64
    }

    pub(crate) fn note_replaced_store(&mut self) {
        self.is_store_replaced = true;
    }

    /// Checks that all wanted data is there. It is written only once, so a loss stays visible.
    pub(crate) fn check_data(&self) -> Result<(), String> {
        match self
            .wanted
            .iter()
            .find(|path| !path.join(DATA_FILE).exists())
        {
            Some(path) => Err(format!("the data of a bound volume was removed: {path:?}")),
            None => Ok(()),
        }
    }

    /// Follows the change of an object from `old` to `new`. `objects` is the state after it.
    pub(crate) fn check(
        &mut self,
        objects: &Objects,
        old: Option<&Object>,
        new: Option<&Object>,
    ) -> Result<(), String> {
        let Some(path) = new.or(old).and_then(directory) else {
            return Ok(());
        };
        self.check_data()?;

        match new {
            Some(volume) if is_given_up(objects, volume) => {
                self.wanted.remove(path);
                self.given_up.insert(path.to_owned());
                Ok(())
            }
            Some(volume) if volume.status["phase"] == "Bound" => self.write_data(path),
            None if old.is_some_and(|old| is_given_up(objects, old))
                && !self.is_store_replaced
                && path.exists() =>
            {
                Err(format!("a deleted volume has left {path:?}"))
            }
            _ => Ok(()),
        }
    }

    fn write_data(&mut self, path: &Path) -> Result<(), String> {
        let is_known = self.wanted.contains(path) || self.given_up.contains(path);
        // A snapshot may report an empty directory that the node has discarded since.
        if is_known || self.is_store_replaced && !path.exists() {
            return Ok(());
        }

        let written = fs::write(path.join(DATA_FILE), "");
        written.map_err(|e| format!("cannot write to the bound volume {path:?}: {e}"))?;
        self.wanted.insert(path.to_owned());
        self.bound += 1;
        Ok(())
    }
}

/// Returns the directory of a local PersistentVolume.
pub(crate) fn directory(object: &Object) -> Option<&Path> {
    object.spec["local"]["path"].as_str().map(Path::new)
}

pub(crate) fn has_claim(objects: &Objects, volume: &Object) -> bool {
    let uid = volume.spec["claimRef"]["uid"].as_str();
    uid.is_some_and(|uid| objects.0.contains_key(uid))
}

/// Returns whether an object is a volume that is to be deleted with its data.
pub(crate) fn is_given_up(objects: &Objects, volume: &Object) -> bool {
    volume.spec["persistentVolumeReclaimPolicy"] == "Delete"
        && volume.status["phase"] == "Released"
        && !has_claim(objects, volume)
}
