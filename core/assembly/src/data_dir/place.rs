//! The detection of a data directory that was moved or copied.
//!
//! Pods, cgroups, interfaces and firewall rules are named after a directory's ID, so only one
//! directory of a machine may act under it. Pods also know their files by absolute paths.
//!
//! | the directory | its ID | a start |
//! |---|---|---|
//! | is at its recorded path, or that path leads to it | stays | succeeds |
//! | was moved, and has left pods or a network on the machine | stays, for the purge | fails |
//! | was renamed, and has left nothing | stays | succeeds |
//! | is a copy | is replaced | succeeds, unless the original is the same member of a cluster |

mod copy;
#[cfg(feature = "server")]
mod heartbeats;
mod record;
mod renamed;
#[cfg(feature = "server")]
mod rival;
#[cfg(test)]
mod tests;
#[cfg(all(feature = "server", feature = "net-linux"))]
mod twin;
mod users;
#[cfg(any(feature = "worker", feature = "etcd"))]
mod volumes;

pub(crate) use copy::{check_unshared, is_hard_linked_copy};
#[cfg(any(feature = "worker", feature = "etcd"))]
pub(crate) use volumes::VolumeRoots;

use super::{DataDir, read_id};
use crate::{Error, ErrorKind::DataDir as Kind, terms::PURGE};
use luthier_directory::Rival;
use luthier_env::message;
use record::{Original, Record};
use std::{
    fs,
    path::{Path, PathBuf},
};
use users::{NODE_DIR, Use, Users};

/// The entries that exist until a purge, and whose counterparts on the machine end with a reboot.
const KERNEL_TRACES: [&str; 3] = ["runtimes", "namespaces", "network/ipam/lock"];
/// The same for the containers of a daemon, which outlast a reboot.
const DAEMON_TRACES: [&str; 2] = ["cri.json", "docker/runtime.json"];
/// The way to take an original out of its copy's sight, which can be undone.
const RETIREMENT: &str = "give it a name that ends in `.retired` (at a disk's root, move its files into a new subdirectory)";

/// The relation of a directory to the place where it was last used.
enum Finding {
    /// It is the only one with its ID, and nothing on the machine needs another path.
    Home,
    /// Its pods know it under this path, of which the given one is a bind mount.
    Alias(PathBuf),
    /// Its pods know it under this path, where their files no longer are.
    Moved(PathBuf),
    /// Its ID belongs to the directory that is, or was, at this path.
    Copy(PathBuf),
}

impl DataDir {
    /// Compares a directory that has just been locked with its record, and updates both.
    pub(super) fn settle(mut self) -> Result<Self, Error> {
        let mut record = Record::of(&self)?;
        match self.find(&record) {
            Finding::Home => {
                if let Err(error) = record.write_as_home(&self.path) {
                    // Not fatal: on a full disk, only a running server can free space.
                    warn!("cannot record the path of the data directory: {error}");
                }
            }
            Finding::Alias(path) => self.path = path,
            Finding::Moved(from) => self.moved_from = Some(from),
            Finding::Copy(path) => {
                let id = self.id.clone();
                self.id = copy::separate(&self, record, Original { path, id })?;
            }
        }
        Ok(self)
    }

    fn find(&self, record: &Record) -> Finding {
        if let Some(interrupted) = record.copy_of.as_ref().filter(|of| of.id == self.id) {
            return Finding::Copy(interrupted.path.clone());
        }

        let users = if !self.join(NODE_DIR).exists() {
            // Without a node, the ID names nothing on the machine.
            Users::default()
        } else if record.place.describes(&self.path) {
            // Two directories that were copied before they had records can both be at home.
            Users::survey()
        } else {
            Users::survey_all()
        };
        let has_pods = users.has(Use::Pods, &self.path);
        if !has_pods && let Some(original) = users.other_with_id(&self.path, &self.id) {
            return Finding::Copy(original);
        }

        let old = record.place.path().to_owned();
        let is_same_inode = record.place.has_inode_of(&self.path);
        let has_leftovers = has_pods || self.has_traces(record.place.is_of_this_boot());
        if is_same_file(&old, &self.path) {
            if !is_same_inode && !has_pods && users.has(Use::DeletedFiles, &self.path) {
                return Finding::Moved(old);
            }
            return match old.canonicalize() {
                Ok(known) if known != self.path && has_leftovers => Finding::Alias(known),
                _ => Finding::Home,
            };
        }

        // A directory that cannot be read may be the original, of another user.
        let is_still_there = match read_id(&old.join("id")) {
            Ok(id) => id.as_ref() == Some(&self.id),
            Err(_) => !is_same_inode,
        };
        let is_renamed = !is_same_inode
            && renamed::renamed_from(&old, &self.path)
                .iter()
                .any(|other| has_id(other, &self.id));
        if (is_still_there || is_renamed) && !has_pods {
            Finding::Copy(old)
        } else if has_leftovers {
            Finding::Moved(old)
        } else if is_same_inode {
            Finding::Home
        } else {
            // The original may have been moved as well.
            Finding::Copy(old)
        }
    }

    fn has_traces(&self, is_same_boot: bool) -> bool {
        let kernel = KERNEL_TRACES.iter().filter(|_| is_same_boot);
        kernel
            .chain(&DAEMON_TRACES)
            .any(|name| self.files().owns(name) && self.join(name).exists())
    }

    /// Fails if a server or a node may not start in this place. `is_member` is whether other
    /// machines know it, and would take a copy for its original.
    pub(crate) fn check_start(&self, is_member: bool) -> Result<(), Error> {
        if let Some(old) = &self.moved_from {
            self.check_purged(old)?;
        }
        let Some(mut record) = Record::read(&self.path)? else {
            return Ok(());
        };

        let copy_of = record.copy_of.take();
        if let Some(original) = copy_of.as_ref().filter(|_| is_member) {
            copy::check_replaces(&self.path, original)?;
        } else if let Some(original) = &copy_of {
            // A move to another disk looks like a copy whose original is out of sight.
            if copy::find_original(&self.path, original).is_some() {
                record.suspect(Rival::Likely);
            } else if read_id(&original.path.join("id")).is_err() {
                record.suspect(Rival::Possible);
            } else {
                record.suspect(Rival::Unlikely);
            }
        }
        if copy_of.is_some() || self.moved_from.is_some() {
            record.write_as_home(&self.path)?;
        }

        #[cfg(any(feature = "worker", feature = "etcd"))]
        if record.derived_at.is_none() && volumes::is_newly_restored(&self.path) {
            record.derive(&self.path)?;
            record.write(&self.path)?;
        }
        #[cfg(feature = "server")]
        if self.join(super::RESTORED_FILE).exists() {
            record.heartbeats = Some(record::Inherited::All);
            if self.has_running_original() {
                record.suspect(Rival::Likely);
            }
            record.write(&self.path)?;
        }
        Ok(())
    }

    /// Returns whether another directory with this server's keys is open on the machine.
    #[cfg(feature = "server")]
    fn has_running_original(&self) -> bool {
        let keys = authority(&self.path);
        keys.is_some()
            && Users::survey_all()
                .locked()
                .any(|other| authority(&other) == keys && !is_same_file(&other, &self.path))
    }

    /// Returns the path from which the directory was moved with its pods, unless a data directory
    /// is there now. A move to another file system leaves their mounts behind.
    #[cfg(feature = "worker")]
    pub(crate) fn vacated_path(&self) -> Option<&Path> {
        let old = self.moved_from.as_deref()?;
        let has_no_id = ["id", "id-copy"]
            .iter()
            .all(|name| matches!(old.join(name).try_exists(), Ok(false)));
        has_no_id.then_some(old)
    }

    /// Returns whether the directory began as a copy or a backup of another.
    #[cfg(all(feature = "server", feature = "etcd"))]
    pub(crate) fn is_derived(&self) -> Result<bool, Error> {
        Ok(Record::of(self)?.derived_at.is_some() || volumes::is_newly_restored(&self.path))
    }

    fn check_purged(&self, old: &Path) -> Result<(), Error> {
        let record = Record::read(&self.path)?;
        // An earlier start of this process has passed the check, so the pods are new ones.
        if record.is_some_and(|now| now.place.describes(&self.path)) {
            return Ok(());
        }

        let users = Users::survey_all();
        let has_pods = users.has(Use::Pods, &self.path) || users.has(Use::DeletedFiles, &self.path);
        if !has_pods && !self.has_traces(true) {
            return Ok(());
        }
        let path = self.path.display();
        let text = message!(
            "{path} was moved or copied here, and this machine may still have the pods that were \
             started in {}: remove them with {PURGE} on {path}, which keeps all volumes, and \
             start again",
            old.display()
        );
        Err(Error::message(Kind, text))
    }
}

/// Returns the CA of a server's directory, which all directories of its cluster share.
fn authority(dir: &Path) -> Option<Vec<u8>> {
    fs::read(dir.join("pki/authority.pem")).ok()
}

fn has_id(dir: &Path, id: &str) -> bool {
    let file = dir.join("id");
    file.is_file() && read_id(&file).is_ok_and(|found| found.as_deref() == Some(id))
}

/// Returns whether both paths are known to lead to one file.
fn is_same_file(a: &Path, b: &Path) -> bool {
    luthier_fstree::is_same_file(a, b).unwrap_or(false)
}
