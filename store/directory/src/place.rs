//! The detection of a directory that was moved, copied or cloned.

mod file_system;
mod machine;

pub use machine::Rival;

use crate::{Error, Lock};
use file_system::FileSystem;
use machine::Machine;
use serde::{Deserialize, Serialize};
use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

/// The path, inode, file system, boot and machine at which a directory was used.
///
/// Save it in the directory at each start, and compare the saved one at the next.
///
/// On other systems than Linux, only the path and the inode are known. A move or a copy is then
/// detected, but a reboot or a clone of the disk is not.
///
/// ```
/// use luthier_directory::{Lock, Place, Rival};
///
/// # let temps = [tempfile::tempdir()?, tempfile::tempdir()?];
/// # let [original, copy] = temps.each_ref().map(|temp| temp.path());
/// let _running = Lock::acquire(original)?;
/// let saved = Place::of(original)?;
/// assert_eq!(saved.sign_of_rival(original), None);
///
/// // A copy has its original's record.
/// assert_eq!(saved.sign_of_rival(copy), Some(Rival::Unlikely));
/// assert_eq!(saved.locked_original(copy), Some(original));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Serialize, Deserialize)]
pub struct Place {
    path: PathBuf,
    inode: Inode,
    #[serde(default)]
    file_system: FileSystem,
    boot_id: String,
    machine: Option<Machine>,
}

impl Place {
    /// Returns the present place of the directory at the absolute path `dir`.
    ///
    /// # Errors
    /// Fails if the directory cannot be inspected.
    pub fn of(dir: &Path) -> Result<Self, Error> {
        Ok(Self {
            machine: Some(Machine::this()),
            ..Self::assumed(dir, dir)?
        })
    }

    /// Returns the place of a directory that saved none, and is known to have been used at `path`.
    ///
    /// # Errors
    /// Fails if the directory cannot be inspected.
    pub fn assumed(dir: &Path, path: &Path) -> Result<Self, Error> {
        Ok(Self {
            path: path.to_owned(),
            inode: Inode::of(dir)?,
            file_system: FileSystem::of(dir),
            boot_id: boot_id(),
            machine: None,
        })
    }

    /// Returns the recorded path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether `dir` has both the recorded path and the recorded inode.
    pub fn describes(&self, dir: &Path) -> bool {
        self.path == dir && self.has_inode_of(dir)
    }

    /// Returns whether `dir` has the recorded inode, which a rename keeps and a copy does not.
    pub fn has_inode_of(&self, dir: &Path) -> bool {
        Inode::of(dir).is_ok_and(|inode| inode == self.inode)
    }

    /// Returns whether the place was recorded since this machine last started. Without Linux's
    /// ID of a boot, that cannot be ruled out, and the answer is always `true`.
    pub fn is_of_this_boot(&self) -> bool {
        self.boot_id == boot_id()
    }

    /// Returns the recorded path if `dir` is a copy whose original is still there, and is locked.
    pub fn locked_original(&self, dir: &Path) -> Option<&Path> {
        let is_there = !is_same_file(&self.path, dir) && self.has_inode_of(&self.path);
        (is_there && Lock::is_held(&self.path)).then_some(self.path())
    }

    /// Returns the evidence that `dir` is not the directory for which this record was written. A
    /// copy may have its original's path, and a clone of a machine even its inode.
    ///
    /// It does not look for the original, and so never returns [`Rival::Likely`]. Ask
    /// [`locked_original`](Self::locked_original) first.
    pub fn sign_of_rival(&self, dir: &Path) -> Option<Rival> {
        let has_same_inode = self.has_inode_of(dir);
        let before = self.machine.as_ref();
        let elsewhere = before.and_then(|it| it.sign_of_rival(&Machine::this(), has_same_inode));
        elsewhere.or((!has_same_inode || self.may_be_cloned_to(dir)).then_some(Rival::Unlikely))
    }

    /// Returns whether `dir` may be on a clone of the recorded file system.
    fn may_be_cloned_to(&self, dir: &Path) -> bool {
        let is_same_boot = self.is_of_this_boot();
        // After a reboot, a clone at another mount point looks like a rename.
        let is_elsewhere = !is_same_boot && !is_same_file(&self.path, dir);
        is_elsewhere
            || self
                .file_system
                .differs_from(&FileSystem::of(dir), is_same_boot)
    }
}

/// The attributes that a rename keeps and a copy does not. A device number changes with a reboot.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Inode {
    number: u64,
    /// Since the Unix epoch, if the file system records it. Numbers are reused.
    created: Option<Duration>,
}

impl Inode {
    fn of(dir: &Path) -> Result<Self, Error> {
        let found = fs::metadata(dir).map_err(|e| Error::io(dir, e))?;
        let created = found.created().ok();
        Ok(Self {
            number: found.ino(),
            created: created.and_then(|time| time.duration_since(UNIX_EPOCH).ok()),
        })
    }
}

/// Returns the kernel's random ID of this boot, or an empty text if it has none.
fn boot_id() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}

/// Returns whether both paths are known to lead to one file.
pub(crate) fn is_same_file(a: &Path, b: &Path) -> bool {
    luthier_fstree::is_same_file(a, b).unwrap_or(false)
}
