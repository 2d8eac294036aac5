//! The data directory: its lock, its ID and its run directory for sockets.

mod defaults;
mod layout;
#[cfg(feature = "rootless")]
mod namespaces;
pub(crate) mod node_name;
mod place;
#[cfg(feature = "worker")]
mod run_dir;

#[cfg(any(feature = "worker", feature = "etcd"))]
pub(crate) use place::VolumeRoots;
pub(crate) use place::check_unshared;

pub use defaults::Defaults;
pub(crate) use defaults::Record as RecordedDefaults;

pub(crate) use layout::Part;
pub(crate) use luthier_directory::create_private_dir;

use crate::{
    Error,
    ErrorKind::DataDir as Kind,
    terms::{DATA_DIR, SHARE_DATA_DIR},
};
use luthier_directory::{Directory, Error as DirectoryError, Lock};
use luthier_env::{Message, Right, Rights, lock, message};
use std::{
    fs::{self, File},
    io::{ErrorKind, Read},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

const LOCK_FILE: &str = Lock::FILE;

/// A data directory that this process has locked: the store, the keys and a node's state.
///
/// Builders open a path themselves. Open it first to share one directory between a control plane
/// and a worker, at most one of each. Clones share the lock, which is released when the last one is
/// dropped.
///
/// ```
/// use luthier::DataDir;
///
/// # let temp = tempfile::tempdir()?;
/// # let path = temp.path();
/// let data = DataDir::open(path)?;
/// assert!(DataDir::open(path).is_err());
/// drop(data);
/// assert!(DataDir::open(path).is_ok());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct DataDir {
    path: PathBuf,
    id: String,
    /// The path under which pods were started that must be purged before the next start.
    moved_from: Option<PathBuf>,
    lock: Arc<Shared>,
}

/// The state that the clones of a [`DataDir`] share.
#[derive(Debug)]
struct Shared {
    directory: Directory<Part>,
    /// The roles that have a [`Claim`].
    roles: Mutex<Vec<&'static str>>,
    /// The parent of the run directory, with a shared lock that exempts it from aging.
    #[cfg(feature = "worker")]
    run_files: std::sync::OnceLock<File>,
}

/// The sole right to use a directory in one role. The lock does not give it, because a process
/// shares the lock among all its parts. It keeps the directory locked.
#[derive(Debug)]
pub(crate) struct Claim {
    lock: Arc<Shared>,
    role: &'static str,
}

impl Drop for Claim {
    fn drop(&mut self) {
        lock(&self.lock.roles).retain(|role| *role != self.role);
    }
}

/// A builder's data directory: a path, or a [`DataDir`] that is already open.
#[derive(Clone, Debug)]
pub struct DataDirSource(Source);

#[derive(Clone, Debug)]
enum Source {
    Path(PathBuf),
    Open(DataDir),
}

impl<P: AsRef<Path>> From<P> for DataDirSource {
    fn from(path: P) -> Self {
        Self(Source::Path(path.as_ref().to_owned()))
    }
}

impl From<DataDir> for DataDirSource {
    fn from(data: DataDir) -> Self {
        Self(Source::Open(data))
    }
}

impl From<&DataDir> for DataDirSource {
    fn from(data: &DataDir) -> Self {
        data.clone().into()
    }
}

impl PartialEq for DataDirSource {
    fn eq(&self, other: &Self) -> bool {
        self.path() == other.path()
    }
}

impl DataDirSource {
    pub(crate) fn path(&self) -> &Path {
        match &self.0 {
            Source::Path(path) => path,
            Source::Open(data) => data.path(),
        }
    }

    pub(crate) fn open(self) -> Result<DataDir, Error> {
        match self.0 {
            Source::Path(path) => DataDir::open(path),
            Source::Open(data) => Ok(data),
        }
    }
}

/// The file that a restore leaves, until a server has announced the restore to its clients.
#[cfg(feature = "server")]
pub(crate) const RESTORED_FILE: &str = "restored";
/// Name of the file that holds the peer address. It exists once the peer port has been opened.
#[cfg(feature = "server")]
pub(crate) const PEER_ADDRESS_FILE: &str = "peer-address";
/// Name of the file that records the cluster ID of the store.
#[cfg(feature = "server")]
pub(crate) const CLUSTER_ID_FILE: &str = "cluster";

/// Reads the cluster ID from a [`CLUSTER_ID_FILE`].
#[cfg(feature = "server")]
pub(crate) fn recorded_cluster(file: &Path) -> Option<u64> {
    // Without its newline the file was cut short, and would name another cluster.
    let text = fs::read_to_string(file).ok()?;
    u64::from_str_radix(text.strip_suffix('\n')?.trim(), 16).ok()
}

impl DataDir {
    /// Creates the directory if it is missing, and locks it.
    ///
    /// A copy of another data directory gets a new ID and forgets the original's pods. It is refused
    /// if it shares files with the original through symbolic or hard links. Do not move a directory
    /// that is open: its users keep the path.
    ///
    /// # Errors
    /// Fails if the directory cannot be written, or is locked by this or another process.
    /// It also fails if a file that Luthier did not create has the name of its lock or its ID.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref();
        let describe = |e: std::io::Error| explain(path, &e);
        create_private_dir(path).map_err(describe)?;
        let path = path.canonicalize().map_err(describe)?;
        check_unshared(&path)?;
        let lock = Arc::new(Shared {
            directory: Directory::open(&path)?,
            roles: Mutex::default(),
            #[cfg(feature = "worker")]
            run_files: std::sync::OnceLock::new(),
        });
        let id = read_or_create_id(&path)?;
        let data = Self {
            path,
            id,
            moved_from: None,
            lock,
        };
        data.settle().inspect(Self::settle_reservations)
    }

    /// Claims the directory for `role`, such as `worker`. Fails if another part has that role.
    pub(crate) fn claim(&self, role: &'static str) -> Result<Claim, Error> {
        let mut roles = lock(&self.lock.roles);
        if roles.contains(&role) {
            let text = message!(
                "{} is in use by a {role}: stop it, or choose another directory with {DATA_DIR}",
                self.path.display()
            );
            return Err(Error::message(Kind, text));
        }
        roles.push(role);
        let lock = self.lock.clone();
        Ok(Claim { lock, role })
    }

    /// Returns the directory's absolute path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory's random ID: eight hex digits.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the PID of the process that has locked the directory, if any.
    ///
    /// A process of an earlier release removes its PID before it unlocks the directory, and one in a
    /// container records a PID that is not its own here. So wait for the end of a process with
    /// [`is_locked`](Self::is_locked).
    pub fn lock_holder(path: &Path) -> Option<i32> {
        Lock::holder(path).filter(|_| !place::is_hard_linked_copy(path))
    }

    /// Returns whether a process has locked the directory.
    pub fn is_locked(path: &Path) -> bool {
        !place::is_hard_linked_copy(path) && Lock::is_held(path)
    }

    /// Returns the path of `name` inside the directory.
    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(name)
    }

    /// Returns whether a Raft store has been initialized in the directory.
    pub fn has_store(&self) -> bool {
        self.join("store").join("identity").exists()
    }

    /// Returns whether the directory at `path` has the entry `name`, and that is not a file of the
    /// user's under one of Luthier's names. A folder counts unless all of its content is the user's.
    ///
    /// Call it before you read a file of a directory that is not open. It changes nothing, and blocks.
    pub fn has_own(path: &Path, name: &str) -> bool {
        Directory::<Part>::has_own(path, name)
    }

    /// Atomically replaces Luthier's file `name` in the directory at `path`, and fails if that file
    /// is the user's. For the command line only.
    #[doc(hidden)]
    pub fn write_own(path: &Path, name: &str, text: &str) -> Result<(), Error> {
        write_atomically(&path.join(name), text)
    }

    /// Reserves the paths of a worker's files. A starting worker does so itself: call this to fail
    /// before anything else has started. Blocks.
    ///
    /// # Errors
    /// Fails if a file that Luthier did not create is at one of them.
    pub fn reserve_for_worker(&self) -> Result<(), Error> {
        self.reserve(Part::Worker)
    }

    /// Deletes the files that Luthier has created here, volumes included, and then the directory if
    /// it is empty. Returns the relative paths of what stays. Blocks.
    ///
    /// Remove a node's pods first. Symbolic links stay, and so does all that is behind them.
    ///
    /// # Errors
    /// Fails without a change if a clone of this value exists, or something is mounted inside. After
    /// any other failure the call can be repeated.
    pub fn remove(self) -> Result<Vec<PathBuf>, Error> {
        let Ok(shared) = Arc::try_unwrap(self.lock) else {
            let text = format!("{} is in use: stop its users first", self.path.display());
            return Err(Error::message(Kind, text));
        };

        // Pods have their mounts below the path that they know, which a bind mount does not show.
        Ok(shared.directory.with_alias(self.path).remove()?)
    }

    /// Takes the paths of `part` for Luthier. Fails if a foreign file is at one of them.
    pub(crate) fn reserve(&self, part: Part) -> Result<(), Error> {
        Ok(self.files().reserve(part)?)
    }

    /// Records what has been created, and forgets what has been removed.
    pub(crate) fn settle_reservations(&self) {
        self.files().settle();
    }

    /// Returns whether there is something at `path`, and nothing of it is Luthier's.
    #[cfg(feature = "worker")]
    pub(crate) fn is_foreign(&self, path: &str) -> bool {
        self.files().is_foreign(path)
    }

    fn files(&self) -> &Directory<Part> {
        &self.lock.directory
    }
}

impl From<DirectoryError> for Error {
    fn from(error: DirectoryError) -> Self {
        let text = match &error {
            DirectoryError::Io(path, cause) => return explain(path, cause),
            DirectoryError::Locked(_, Some(pid)) if *pid == std::process::id() => {
                message!("{error}: {SHARE_DATA_DIR}")
            }
            DirectoryError::Locked(..) => {
                message!("{error}: stop it, or choose another directory with {DATA_DIR}")
            }
            DirectoryError::Foreign(..) => {
                message!("{error}, or choose another directory with {DATA_DIR}")
            }
            _ => message!("{error}"),
        };
        Self::message(Kind, text)
    }
}

/// Reads the directory's ID, generating it on first use.
///
/// It is kept twice: under a new ID, a node would not find its running pods, and start them again.
fn read_or_create_id(path: &Path) -> Result<String, Error> {
    let [file, copy] = ["id", "id-copy"].map(|name| path.join(name));
    let id = match read_id(&file)?.or(read_id(&copy)?) {
        Some(id) => id,
        None if file.exists() => {
            let text = format!(
                "{} is damaged: expected 8 hex digits. Write the name of this node's directory in \
                 /run/luthier into it, or remove it and reboot, so that no pod runs twice",
                file.display()
            );
            return Err(Error::message(Kind, text));
        }
        None => random_id(path)?,
    };

    // Until the defaults are recorded, the lack of the copy marks a directory of 0.1.0.
    let recorded = defaults::record(path);
    if !file.exists()
        && let Err(error) = recorded
    {
        return Err(error);
    }
    write_atomically(&file, &id)?;
    if let Err(error) = recorded.and_then(|()| write_atomically(&copy, &id)) {
        // Not fatal: on a full disk, only a running server can free space.
        warn!("cannot keep a copy of the data directory's ID: {error}");
    }
    Ok(id)
}

fn random_id(path: &Path) -> Result<String, Error> {
    let mut random = [0; 4];
    let read = File::open("/dev/urandom").and_then(|mut f| f.read_exact(&mut random));
    read.map_err(|e| explain(path, &e))?;
    Ok(format!("{:08x}", u32::from_ne_bytes(random)))
}

/// Returns `None` if the file is missing or damaged.
fn read_id(file: &Path) -> Result<Option<String>, Error> {
    let bytes = match fs::read(file) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|e| explain(file, &e))?,
    };
    let id = bytes.trim_ascii();
    let is_valid = id.len() == 8 && id.iter().all(u8::is_ascii_graphic);
    Ok(is_valid.then(|| String::from_utf8_lossy(id).into_owned()))
}

/// [Records and replaces](luthier_directory::replace_file) a small file, unless it already contains
/// `text`. Fails if the file is foreign.
pub(crate) fn write_atomically(path: &Path, text: &str) -> Result<(), Error> {
    Ok(Directory::<Part>::write_file(path, text.as_bytes())?)
}

/// Removes a file, if it exists. Fails if the file is foreign.
pub(crate) fn remove_file(path: &Path) -> Result<(), Error> {
    Ok(Directory::<Part>::remove_file(path)?)
}

/// Fails if `path` is a foreign file in a data directory. It needs no lock.
pub(crate) fn check_replaceable(path: &Path) -> Result<(), Error> {
    Ok(Directory::<Part>::check_replaceable(path)?)
}

/// Formats an I/O error in the data directory, with a remedy if there is one.
pub(crate) fn explain(path: &Path, e: &std::io::Error) -> Error {
    let hint = match e.kind() {
        ErrorKind::PermissionDenied => {
            let rights = Rights::probe();
            let other_way = match rights.require(Right::AllFiles) {
                Ok(()) => String::new(),
                Err(missing) if rights.is_root() => format!(", or run with {missing}"),
                Err(_) => ", or run as root".to_owned(),
            };
            message!(": choose a directory that you own with {DATA_DIR}{other_way}")
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            message!(": free some space, or choose another disk with {DATA_DIR}")
        }
        ErrorKind::ReadOnlyFilesystem => message!(": choose a writable directory with {DATA_DIR}"),
        _ => Message::default(),
    };
    let message = message!("{}: {e}{hint}", path.display());
    Error::message(Kind, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_dir_is_locked_exclusively_and_keeps_its_id() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path()).unwrap();
        let refused = DataDir::open(dir.path()).unwrap_err().to_string();
        assert!(
            refused.contains(&format!("in use by process {}", std::process::id())),
            "{refused}"
        );
        assert_eq!(
            DataDir::lock_holder(dir.path()),
            Some(std::process::id() as i32)
        );
        let id = first.id.clone();
        let clone = first.clone();
        drop(first);
        assert!(DataDir::lock_holder(dir.path()).is_some());
        drop(clone);
        assert_eq!(DataDir::lock_holder(dir.path()), None);
        assert_eq!(DataDir::open(dir.path()).unwrap().id, id);
    }
}
