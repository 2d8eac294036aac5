//! The directory in which a server or an agent keeps its identity.

use crate::{Error, ErrorKind, Result, reader::Reader};
use luthier_env::{Disk, DiskLock, Env, replace_disk_file};
use luthier_store_recovery::Witness;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::{
    io::{self, Read},
    sync::Arc,
};

const FILE: &str = "identity.json";
const POSITION_FILE: &str = "position";
/// The version of the folder's files and, on a server, of the values in its store.
const VERSION: u32 = 1;
const MAX_FILE_BYTES: u64 = 1 << 20;

#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    magic: String,
    version: u32,
    content: T,
}

/// A directory that is locked while this value exists. It has a machine's identity in
/// `identity.json`, and what the machine has seen of its cluster in `position`, with mode 0600.
///
/// # Errors
/// A method that cannot use the disk fails as [`Failed`](ErrorKind::Failed).
#[derive(Debug)]
pub struct Folder {
    pub(crate) env: Env,
    pub(crate) system: &'static str,
    name: String,
    pub(crate) disk: Arc<dyn Disk>,
    lock: Arc<DiskLock>,
}

impl Folder {
    /// Locks `disk`, which errors call `name`.
    ///
    /// `system` names your orchestrator, and must never change. The files of another system are
    /// refused, and a server's keys in the store begin with `system/`.
    pub fn open(env: &Env, disk: Arc<dyn Disk>, name: &str, system: &'static str) -> Result<Self> {
        let lock = disk.lock().map_err(|mut cause| {
            if cause.kind() == io::ErrorKind::WouldBlock {
                cause = io::Error::other("another process uses it");
            }
            Error::new(
                ErrorKind::Failed,
                "open",
                format!("the folder {name}"),
                cause,
            )
        })?;
        Ok(Self {
            env: env.clone(),
            system,
            name: name.to_owned(),
            disk,
            lock: Arc::new(lock),
        })
    }

    /// Returns the saved identity, if any. One that does not decode is
    /// [`Damaged`](ErrorKind::Damaged).
    pub fn load<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        let json = match read(&*self.disk, FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|cause| self.error("read", cause))?,
        };
        let damaged = |e| Error::new(ErrorKind::Damaged, "read", self.path(FILE), e);
        let Envelope::<Value> {
            magic,
            version,
            content,
        } = serde_json::from_slice(&json).map_err(damaged)?;

        let own = self.magic();
        if magic != own || version != VERSION {
            let why = format!("it has the format {magic} {version}, not {own} {VERSION}");
            return Err(self.error("read", io::Error::other(why)));
        }
        serde_json::from_value(content).map(Some).map_err(damaged)
    }

    /// Replaces the identity atomically and durably.
    pub async fn save(&self, content: &impl Serialize) -> Result<()> {
        let envelope = Envelope {
            magic: self.magic(),
            version: VERSION,
            content,
        };
        let json = serde_json::to_vec(&envelope).map_err(|e| self.error("write", e.into()))?;

        let disk = self.disk.clone();
        let written = self.env.blocking(move || write(&*disk, FILE, &json)).await;
        let written = written.unwrap_or_else(|panic| Err(io::Error::other(panic)));
        written.map_err(|cause| self.error("write", cause))
    }

    /// Returns a witness that starts at the saved position, and saves while the folder is open.
    pub fn witness(&self) -> Witness {
        let content = read(&*self.disk, POSITION_FILE);
        let content = content.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let disk = self.disk.clone();
        let lock = Arc::downgrade(&self.lock);
        Witness::with_file(&self.env, &self.path(POSITION_FILE), content, move |new| {
            if lock.strong_count() == 0 {
                return Ok(());
            }
            write(&*disk, POSITION_FILE, new)
        })
    }

    /// Removes the saved position, before the machine gets a new identity.
    pub fn forget_position(&self) -> Result<()> {
        match self.disk.remove(POSITION_FILE) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(Error::new(
                ErrorKind::Failed,
                "remove",
                self.path(POSITION_FILE),
                e,
            )),
            _ => Ok(()),
        }
    }

    fn magic(&self) -> String {
        format!("luthier-{}", self.system)
    }

    fn path(&self, file: &str) -> String {
        format!("{}/{file}", self.name)
    }

    fn error(&self, op: &'static str, cause: io::Error) -> Error {
        Error::new(ErrorKind::Failed, op, self.path(FILE), cause)
    }
}

fn read(disk: &dyn Disk, name: &str) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    Reader::open(disk, name)?
        .take(MAX_FILE_BYTES)
        .read_to_end(&mut content)?;
    Ok(content)
}

fn write(disk: &dyn Disk, name: &str, content: &[u8]) -> io::Result<()> {
    // An unchanged file needs no room on a full disk.
    if read(disk, name).is_ok_and(|current| current == content) {
        return Ok(());
    }
    replace_disk_file(disk, name, |file| file.write(0, content)).map(drop)
}
