//! `place.json`: the place where a data directory was last used.
//!
//! Earlier releases wrote none. Without it, or if it is damaged, the place is the one that the
//! directory's pods name, or else the present one.

use super::users;
use crate::{
    Error,
    ErrorKind::DataDir as Kind,
    data_dir::{explain, write_atomically},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    fs, io,
    os::unix::fs::MetadataExt,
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
    boot_id: String,
    /// Set from the detection of a copy to its first start.
    pub(super) copy_of: Option<Original>,
    /// Whether the directory began as a copy or a backup, so that its store has another's paths.
    pub(super) is_derived: bool,
    /// The storage paths that the node has used, the newest first. Those inside the directory are
    /// relative.
    pub(super) storage_paths: Vec<PathBuf>,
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
        Ok(Self {
            version: VERSION,
            path: users::path_known_to_pods(dir, id).unwrap_or_else(|| dir.to_owned()),
            inode: Inode::of(dir)?,
            boot_id: boot_id(),
            copy_of: None,
            is_derived: false,
            storage_paths: Vec::new(),
        })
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
        dir.clone_into(&mut self.path);
        self.inode = Inode::of(dir)?;
        self.boot_id = boot_id();

        let json = serde_json::to_string(self).map_err(|e| explain(dir, &e.into()))?;
        write_atomically(&dir.join(FILE), &(json + "\n"))
    }

    pub(super) fn has_inode_of(&self, dir: &Path) -> bool {
        Inode::of(dir).is_ok_and(|inode| inode == self.inode)
    }

    pub(super) fn is_of_this_boot(&self) -> bool {
        self.boot_id == boot_id()
    }
}

/// Returns the kernel's random ID of this boot, or an empty text if it has none.
pub(super) fn boot_id() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}
