//! `place.json`: the place where a data directory was last used.
//!
//! Earlier releases wrote none. Without it, or if it is damaged, the place is the one that the
//! directory's pods name, or else the present one.

use super::{
    file_system::FileSystem,
    is_same_file,
    rival::{Machine, Rival},
    users,
};
use crate::{
    DataDir, Error,
    ErrorKind::DataDir as Kind,
    data_dir::{LOCK_FILE, explain, write_atomically},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::{MetadataExt, lchown},
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

pub(super) const FILE: &str = "place.json";
const VERSION: u64 = 1;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    version: u64,
    pub(super) path: PathBuf,
    inode: Inode,
    #[serde(default)]
    file_system: FileSystem,
    boot_id: String,
    machine: Option<Machine>,
    /// Set from the detection of a copy to its first start.
    pub(super) copy_of: Option<Original>,
    /// The time since the Unix epoch at which the directory began as a copy or a backup, if it did.
    /// Its store has another directory's paths then.
    pub(super) derived_at: Option<Duration>,
    /// The paths that the directory, and those from which it was derived, have had.
    pub(super) former_paths: BTreeSet<PathBuf>,
    /// The relative places of the outside volumes that were restored into the directory.
    pub(super) relocated: BTreeMap<PathBuf, PathBuf>,
    /// The storage paths that the node has used, the newest first. Those inside the directory are
    /// relative, here and below.
    pub(super) storage_paths: Vec<PathBuf>,
    /// The directories to which those paths have led through links. Volumes are named by them.
    #[serde(default)]
    pub(super) link_targets: BTreeSet<PathBuf>,
    /// The mount point of each storage path that is on another disk than the directory.
    pub(super) disks: BTreeMap<PathBuf, PathBuf>,
    /// Absent unless the store was copied or restored.
    pub(super) heartbeats: Option<Inherited>,
    /// Set from the first sign of one until a server has protected the disks of the CSI volumes.
    pub(super) rival: Option<Rival>,
    /// The greatest value that `rival` has had. With one, this may not be the cluster's original.
    pub(super) strongest_rival: Option<Rival>,
    /// The time since the Unix epoch at which a directory that had a store but no record was created
    /// or copied. It is set until a server has protected the volumes that are older.
    pub(super) unverified_birth: Option<Duration>,
}

/// The heartbeats in a store that nodes have sent to another server.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Inherited {
    /// No server has started on the store since.
    All,
    /// The renewal time of each such Lease, by node.
    Only(BTreeMap<String, String>),
}

/// The directory from which a copy was made.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Original {
    pub(super) path: PathBuf,
    pub(super) id: String,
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
        let found = fs::metadata(dir).map_err(|e| explain(dir, &e))?;
        let created = found.created().ok();
        Ok(Self {
            number: found.ino(),
            created: created.and_then(|time| time.duration_since(UNIX_EPOCH).ok()),
        })
    }
}

impl Record {
    /// Returns the record for a directory that has none.
    pub(super) fn assumed(dir: &Path, id: &str) -> Result<Self, Error> {
        // Either file may have been repaired from the other.
        let births = ["id", "id-copy"].map(|name| birth(&dir.join(name)));
        Ok(Self {
            version: VERSION,
            path: users::path_known_to_pods(dir, id).unwrap_or_else(|| dir.to_owned()),
            inode: Inode::of(dir)?,
            file_system: FileSystem::of(dir),
            boot_id: boot_id(),
            machine: None,
            copy_of: None,
            derived_at: None,
            former_paths: BTreeSet::new(),
            relocated: BTreeMap::new(),
            storage_paths: Vec::new(),
            link_targets: BTreeSet::new(),
            disks: BTreeMap::new(),
            heartbeats: None,
            rival: None,
            strongest_rival: None,
            unverified_birth: births
                .into_iter()
                .flatten()
                .min()
                .filter(|_| dir.join("store").exists()),
        })
    }

    pub(super) fn of(data: &DataDir) -> Result<Self, Error> {
        Self::read(data.path())?.map_or_else(|| Self::assumed(data.path(), data.id()), Ok)
    }

    pub(super) fn read(dir: &Path) -> Result<Option<Self>, Error> {
        let file = dir.join(FILE);
        let bytes = match fs::read(&file) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|e| explain(&file, &e))?,
        };

        let json: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if json["version"].as_u64() > Some(VERSION) {
            let file = file.display();
            let text = format!("{file} is of a newer version. Run the release that wrote it");
            return Err(Error::message(Kind, text));
        }
        Ok(serde_json::from_value(json).ok())
    }

    /// Makes `dir` the recorded place, and writes the record into it.
    pub(super) fn write_as_home(&mut self, dir: &Path) -> Result<(), Error> {
        self.make_home(dir)?;
        self.write(dir)
    }

    pub(super) fn make_home(&mut self, dir: &Path) -> Result<(), Error> {
        if let Some(rival) = self.sign_of_rival(dir) {
            self.suspect(rival);
            self.heartbeats = Some(Inherited::All);
        }

        self.former_paths.insert(self.path.clone());
        self.former_paths.remove(dir);
        dir.clone_into(&mut self.path);

        self.inode = Inode::of(dir)?;
        self.file_system = FileSystem::of(dir);
        self.boot_id = boot_id();
        self.machine = Some(Machine::this());
        Ok(())
    }

    /// Returns the evidence that `dir` is not the directory for which this record was written. A
    /// copy may have its original's path, and a clone of a machine even its inode.
    pub(super) fn sign_of_rival(&self, dir: &Path) -> Option<Rival> {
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

    pub(super) fn suspect(&mut self, rival: Rival) {
        self.rival = self.rival.max(Some(rival));
        self.strongest_rival = self.strongest_rival.max(self.rival);
    }

    pub(super) fn write(&self, dir: &Path) -> Result<(), Error> {
        let json = serde_json::to_string(self).map_err(|e| explain(dir, &e.into()))?;
        write_for_user(dir, FILE, &(json + "\n"))
    }

    /// Notes that the locked directory `dir` has just got the state of another.
    pub(super) fn derive(&mut self, dir: &Path) -> Result<(), Error> {
        // The lock was written when it was taken.
        let locked = fs::metadata(dir.join(LOCK_FILE)).and_then(|lock| lock.modified());
        let locked = locked.map_err(|e| explain(dir, &e))?;
        self.heartbeats = Some(Inherited::All);
        self.derived_at = Some(locked.duration_since(UNIX_EPOCH).unwrap_or_default());
        Ok(())
    }

    pub(super) fn describes(&self, dir: &Path) -> bool {
        self.path == dir && self.has_inode_of(dir)
    }

    pub(super) fn has_inode_of(&self, dir: &Path) -> bool {
        Inode::of(dir).is_ok_and(|inode| inode == self.inode)
    }

    pub(super) fn is_of_this_boot(&self) -> bool {
        self.boot_id == boot_id()
    }
}

/// Returns the time since the Unix epoch at which a file was created, or else that of its inode's
/// last change. A copy can keep neither.
fn birth(file: &Path) -> Option<Duration> {
    let found = fs::metadata(file).ok()?;
    match found.created() {
        Ok(time) => time.duration_since(UNIX_EPOCH).ok(),
        Err(_) => found.ctime().try_into().ok().map(Duration::from_secs),
    }
}

/// Replaces a file so that the directory's user can read it after a command under sudo.
pub(super) fn write_for_user(dir: &Path, name: &str, text: &str) -> Result<(), Error> {
    let file = dir.join(name);
    write_atomically(&file, text)?;

    let owner = |path: &Path| fs::metadata(path).map(|found| found.uid()).ok();
    let user = owner(&dir.join(LOCK_FILE));
    if owner(&file) == Some(0) && user != Some(0) {
        lchown(&file, user, None).map_err(|e| explain(&file, &e))?;
    }
    Ok(())
}

/// Returns the kernel's random ID of this boot, or an empty text if it has none.
pub(super) fn boot_id() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}
