//! `place.json`: the place where a data directory was last used.
//!
//! Earlier releases wrote none. Without it, or if it is damaged, the place is the one that the
//! directory's pods name, or else the present one.

use super::users;
use crate::{
    DataDir, Error,
    ErrorKind::DataDir as Kind,
    data_dir::{LOCK_FILE, explain, write_atomically},
};
use luthier_directory::{Place, Rival};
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
    #[serde(flatten)]
    pub(super) place: Place,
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

impl Record {
    /// Returns the record for a directory that has none.
    pub(super) fn assumed(dir: &Path, id: &str) -> Result<Self, Error> {
        let known = users::path_known_to_pods(dir, id);
        // Either file may have been repaired from the other.
        let births = ["id", "id-copy"].map(|name| birth(&dir.join(name)));
        Ok(Self {
            version: VERSION,
            place: Place::assumed(dir, known.as_deref().unwrap_or(dir))?,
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
        if let Some(rival) = self.place.sign_of_rival(dir) {
            self.suspect(rival);
            self.heartbeats = Some(Inherited::All);
        }

        self.former_paths.insert(self.place.path().to_owned());
        self.former_paths.remove(dir);
        self.place = Place::of(dir)?;
        Ok(())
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
