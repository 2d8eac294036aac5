//! `/var/lib/kubelet.luthier`: the node that has the standard paths, and its changes to the machine.
//!
//! The file is outside the data directory, which may be deleted, and outside `/run`, so that the
//! node gets the paths again after a reboot. Its lock shows that the node is running.

use super::claim::{identity, named};
use nix::{
    errno::Errno,
    fcntl::{Flock, FlockArg},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

const MAGIC: &str = "luthier-standard-paths ";
const VERSION: &str = "1\n";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    /// The ID of the node's data directory.
    pub(super) id: String,
    pub(super) data_dir: PathBuf,
    /// The paths that did not exist before, relative to `/var`.
    pub(super) created: BTreeSet<String>,
    /// The boot for which the fields below hold.
    boot_id: String,
    /// The device and inode of the directory that is mounted at each path.
    pub(super) bound: BTreeMap<String, (u64, u64)>,
    /// The mounts that were not shared before, with their peer groups.
    pub(super) shared: BTreeMap<PathBuf, u64>,
}

impl Default for Record {
    fn default() -> Self {
        Self {
            id: String::new(),
            data_dir: PathBuf::new(),
            created: BTreeSet::new(),
            boot_id: boot_id(),
            bound: BTreeMap::new(),
            shared: BTreeMap::new(),
        }
    }
}

/// The locked file of the record.
#[derive(Debug)]
pub(super) struct RecordFile {
    var: PathBuf,
    file: Flock<File>,
}

impl RecordFile {
    /// Creates the file if it is missing. Returns `None` if another process has the lock.
    pub(super) fn try_lock(var: &Path) -> io::Result<Option<Self>> {
        let path = path(var);
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(&path).map_err(named("create", &path))?;
        let file = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(file) => file,
            Err((_, Errno::EWOULDBLOCK)) => return Ok(None),
            Err((_, e)) => return Err(named("lock", &path)(e.into())),
        };

        // The last owner of the lock may have removed the file since it was opened.
        let locked = identity(&file.metadata()?);
        let is_current = fs::metadata(&path).is_ok_and(|found| identity(&found) == locked);
        let var = var.to_owned();
        Ok(is_current.then_some(Self { var, file }))
    }

    pub(super) fn read(&self) -> io::Result<Option<Record>> {
        peek(&self.var)
    }

    /// Writes in place, because the lock belongs to the inode.
    pub(super) fn write(&self, record: &Record) -> io::Result<()> {
        let text = format!("{MAGIC}{VERSION}{}\n", serde_json::to_string(record)?);
        (self.file.write_all_at(text.as_bytes(), 0))
            .and_then(|()| self.file.set_len(text.len() as u64))
            .and_then(|()| self.file.sync_all())
            .map_err(named("write", &path(&self.var)))
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        let path = path(&self.var);
        fs::remove_file(&path).map_err(named("remove", &path))
    }
}

pub(super) fn path(var: &Path) -> PathBuf {
    var.join("lib/kubelet.luthier")
}

/// Reads the record without its lock. Returns `None` for a file that was never written in full.
pub(super) fn peek(var: &Path) -> io::Result<Option<Record>> {
    let path = path(var);
    let bytes = fs::read(&path).map_err(named("read", &path))?;
    let text = String::from_utf8_lossy(&bytes);
    let Some(versioned) = text.strip_prefix(MAGIC) else {
        return Ok(None);
    };
    let Some(body) = versioned.strip_prefix(VERSION) else {
        let why = format!("a later release has written {}", path.display());
        return Err(io::Error::other(why));
    };

    // The end of a longer record may follow the first line.
    let line = body.lines().next().unwrap_or_default();
    let Ok(mut record) = serde_json::from_str::<Record>(line) else {
        return Ok(None);
    };
    let boot_id = boot_id();
    if record.boot_id != boot_id {
        record.boot_id = boot_id;
        record.bound.clear();
        record.shared.clear();
    }
    Ok(Some(record))
}

fn boot_id() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}
