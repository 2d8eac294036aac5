//! The directory in which a server or an agent keeps its identity.

use crate::{Error, ErrorKind, Result, marks, reader::Reader};
use luthier_directory::{
    Directory, Error as DirectoryError, Layout, Lock, Place, Proof, layout::Classified,
};
use luthier_env::{Disk, DiskLock, Env, RealDisk, replace_disk_file};
use luthier_store_recovery::Witness;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::{
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

const FILE: &str = "identity.json";
const IN_USE: &str = "another process uses it";
const PLACE_FILE: &str = "luthier-place.json";
const POSITION_FILE: &str = "luthier-position";
const FIRST_VERSION: u32 = 1;
const MAX_FILE_BYTES: u64 = 1 << 20;

#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    magic: String,
    version: u32,
    content: T,
}

/// The files that a [`Folder`] replaces or removes even if it cannot decode them.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Files;

impl Layout for Files {
    const PROGRAM: &'static str = "Luthier";
    const BASE: Self = Self;
    const PATHS: &'static [(&'static str, Self, Proof)] = &[
        (PLACE_FILE, Self, Proof::Json("\"inode\"")),
        (POSITION_FILE, Self, Proof::Begins(&["luthier-position"])),
        (marks::PEERS, Self, Proof::Begins(&[])),
    ];

    /// The proofs decide alone, because earlier releases left no marker.
    fn classify(_: &Path, _: &[(String, Option<Self>)]) -> Classified {
        Classified::default()
    }
}

/// A directory that is locked while this value exists. It has a machine's identity in
/// `identity.json`, and what the machine has seen of its cluster in `luthier-position`, with
/// mode 0600.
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
    /// The canonical path, unless the folder was opened as a [`Disk`].
    directory: Option<PathBuf>,
    version: u32,
}

impl Folder {
    /// Locks the directory `path`, which errors call `name`, and creates it if it is missing.
    ///
    /// `system` names your orchestrator, and must never change. The files of another system are
    /// refused, and a server's keys in the store begin with `system/`.
    ///
    /// It is opened as a [`Directory`], so a user's files are never replaced. One that is in the way
    /// of `identity.json` or of a name that begins with `luthier-` is reported as
    /// [`Damaged`](ErrorKind::Damaged).
    pub fn at(env: &Env, path: &Path, name: &str, system: &'static str) -> Result<Self> {
        let unusable = |e| cannot_open(name, format!("{}: {e}", path.display()));
        let disk = RealDisk::new(path).map_err(unusable)?;
        let directory = path.canonicalize().map_err(unusable)?;
        let lock = match Directory::<Files>::open(&directory) {
            Ok(locked) => DiskLock::new(locked),
            Err(held @ DirectoryError::Locked(_, Some(_))) => {
                return Err(cannot_open(name, format!("{IN_USE}: {held}")));
            }
            // The disk's lock writes nothing, so the user's text can stay.
            Err(DirectoryError::Foreign(file, _))
                if file.ends_with(Lock::FILE) && file.is_file() =>
            {
                lock_disk(&disk, name)?
            }
            Err(DirectoryError::Foreign(file, _)) => {
                let file = format!("{name}/{}", file.file_name().unwrap_or_default().display());
                let why = format!("it is damaged, or was not written by the {system}");
                return Err(Error::new(ErrorKind::Damaged, "use", file, why));
            }
            Err(newer @ DirectoryError::Newer(_)) => return Err(cannot_open(name, newer)),
            // A full disk may have no room for the PID, and only a running server can free space.
            Err(_) => lock_disk(&disk, name)?,
        };
        Ok(Self {
            env: env.clone(),
            system,
            name: name.to_owned(),
            disk: Arc::new(disk),
            lock: Arc::new(lock),
            directory: Some(directory),
            version: FIRST_VERSION,
        })
    }

    /// Locks any `disk`, such as a simulated one, as [`at`](Self::at) does. No copy is detected.
    pub fn open(env: &Env, disk: Arc<dyn Disk>, name: &str, system: &'static str) -> Result<Self> {
        let lock = lock_disk(&*disk, name)?;
        Ok(Self {
            env: env.clone(),
            system,
            name: name.to_owned(),
            disk,
            lock: Arc::new(lock),
            directory: None,
            version: FIRST_VERSION,
        })
    }

    /// Sets the version of what your program keeps in the folder and, on a server, in its store.
    /// The default is 1, which is also the least.
    ///
    /// An identity of this or an earlier version is read, and a later one is refused. A
    /// [`Member`](crate::Member) records the version before it opens its store, so raising it keeps
    /// earlier programs from starting on values that they would misread.
    #[must_use]
    pub fn with_version(mut self, version: u32) -> Self {
        self.version = version.max(FIRST_VERSION);
        self
    }

    /// Records the folder's [`Place`] in `luthier-place.json`. Call it when an agent starts: a
    /// [`Member`](crate::Member) does so itself.
    ///
    /// If `is_known`, other machines know its identity and would take a copy for its original. A
    /// copy is then refused while the original is open on this machine.
    pub fn claim_place(&self, is_known: bool) -> Result<()> {
        let Some(directory) = &self.directory else {
            return Ok(());
        };
        // Earlier releases wrote no record, and a damaged one must not stop a start.
        let saved = read(&*self.disk, PLACE_FILE).unwrap_or_default();
        if is_known
            && let Ok(saved) = serde_json::from_slice::<Place>(&saved)
            && let Some(original) = saved.locked_original(directory)
        {
            let why = format!(
                "it is a copy of {}, which is in use, and their cluster would take both for one \
                 member: stop the original for good, or join with an empty directory",
                original.display()
            );
            return Err(cannot_open(&self.name, why));
        }

        let place = Place::of(directory).map_err(|e| cannot_open(&self.name, e))?;
        let json = serde_json::to_vec(&place).map_err(io::Error::from);
        if let Err(error) = json.and_then(|json| write(&*self.disk, PLACE_FILE, &json)) {
            // Not fatal: on a full disk, only a running server can free space.
            tracing::warn!(%error, "cannot write {}", self.path(PLACE_FILE));
        }
        Ok(())
    }

    /// Returns the saved identity, if any. One that does not decode is
    /// [`Damaged`](ErrorKind::Damaged).
    pub fn load<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        let decode = |saved: Envelope<Value>| serde_json::from_value(saved.content);
        let content = self.load_envelope()?.map(decode).transpose();
        content.map_err(|cause| self.damaged(cause))
    }

    /// Replaces the identity atomically and durably.
    pub async fn save(&self, content: &impl Serialize) -> Result<()> {
        let envelope = Envelope {
            magic: self.magic(),
            version: self.version,
            content,
        };
        let json = serde_json::to_vec(&envelope).map_err(|e| self.error("write", e.into()))?;

        let disk = self.disk.clone();
        let written = self.env.blocking(move || write(&*disk, FILE, &json)).await;
        let written = written.unwrap_or_else(|panic| Err(io::Error::other(panic)));
        written.map_err(|cause| self.error("write", cause))
    }

    /// Gives a saved identity this folder's version, and changes nothing else.
    pub(crate) async fn raise_version(&self) -> Result<()> {
        match self.load_envelope()? {
            Some(saved) if saved.version < self.version => self.save(&saved.content).await,
            _ => Ok(()),
        }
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

    fn load_envelope(&self) -> Result<Option<Envelope<Value>>> {
        let json = match read(&*self.disk, FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|cause| self.error("read", cause))?,
        };
        let saved: Envelope<Value> = serde_json::from_slice(&json).map_err(|e| self.damaged(e))?;

        let own = self.magic();
        if saved.magic != own || !(FIRST_VERSION..=self.version).contains(&saved.version) {
            let why = format!(
                "it has the format {} {}, not {own} {}",
                saved.magic, saved.version, self.version
            );
            return Err(self.error("read", io::Error::other(why)));
        }
        Ok(Some(saved))
    }

    fn damaged(&self, cause: serde_json::Error) -> Error {
        Error::new(ErrorKind::Damaged, "read", self.path(FILE), cause)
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

fn lock_disk(disk: &dyn Disk, name: &str) -> Result<DiskLock> {
    disk.lock().map_err(|cause| match cause.kind() {
        io::ErrorKind::WouldBlock => cannot_open(name, IN_USE),
        _ => cannot_open(name, cause),
    })
}

fn cannot_open(name: &str, cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::new(
        ErrorKind::Failed,
        "open",
        format!("the folder {name}"),
        cause,
    )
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
