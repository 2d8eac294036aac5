//! The storage abstraction for code that must survive a crash.

use std::{any::Any, fmt::Debug, io, time::Duration};

mod atomic;
mod memory;
mod real;
mod system;

pub use atomic::{AtomicFile, replace_disk_file, replace_file, replace_file_unsynced};
pub use memory::MemoryDisk;
pub use real::RealDisk;

/// A flat directory of files with explicit durability. File names contain no path separators.
///
/// # Guarantees
/// - Data written before [`DiskFile::sync`] returned survives a crash. Each 512-byte sector written
///   later is either fully persisted or lost.
/// - Creations, renames and removals made before [`sync`](Self::sync) returned survive a crash. Of
///   later ones, only a prefix may survive.
///
/// ```
/// use luthier_env::{Disk, MemoryDisk, Rng};
///
/// let disk = MemoryDisk::new();
/// let mut file = disk.create("wal")?;
/// file.write(0, b"entry")?;
/// file.sync()?;
/// disk.sync()?;
/// let recovered = disk.after_crash(&mut Rng::new(1));
/// assert_eq!(recovered.open("wal")?.len()?, 5);
/// # Ok::<(), std::io::Error>(())
/// ```
pub trait Disk: Debug + Send + Sync + 'static {
    /// Returns the file names in sorted order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Opens an existing file. On a read-only disk, opening may succeed and writes then fail.
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;
    /// Creates an empty file that only its owner can read, truncating any file of that name.
    /// On Windows, a file of a [`RealDisk`] has the access rights of its directory instead.
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;
    /// Renames a file, replacing any file named `to`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes all creations, renames and removals durable.
    fn sync(&self) -> io::Result<()>;
    /// Locks the directory until the [`DiskLock`] is dropped or the process exits. If the process
    /// is killed while it starts a program, the lock lasts until that program has started.
    ///
    /// # Errors
    /// Returns [`WouldBlock`](io::ErrorKind::WouldBlock) if the directory is already locked.
    fn lock(&self) -> io::Result<DiskLock>;
    /// Returns the time that a sync takes beyond its call, which is zero for a real disk.
    ///
    /// A simulated disk cannot block while simulated time passes, so its user waits in its place.
    /// The value may change during that wait, and is [`Duration::MAX`] while the disk hangs.
    fn sync_delay(&self) -> Duration {
        Duration::ZERO
    }
}

/// An open file on a [`Disk`]. Offsets and lengths are in bytes.
#[expect(clippy::len_without_is_empty, reason = "a file is not a collection")]
pub trait DiskFile: Debug + Send {
    /// Returns the length of the file.
    fn len(&self) -> io::Result<u64>;
    /// Fills `out` with the bytes at offset `at`.
    ///
    /// # Errors
    /// Returns [`UnexpectedEof`](io::ErrorKind::UnexpectedEof) if the file is too short.
    fn read(&self, at: u64, out: &mut [u8]) -> io::Result<()>;
    /// Writes `data` at offset `at`, extending the file if necessary.
    fn write(&mut self, at: u64, data: &[u8]) -> io::Result<()>;
    /// Writes data that will be synced next and not read soon.
    ///
    /// Unlike with [`write`](Self::write), whole 4 KiB pages may bypass the page cache (`O_DIRECT`
    /// on Linux), which reduces latency and CPU use.
    fn write_direct(&mut self, at: u64, data: &[u8]) -> io::Result<()> {
        self.write(at, data)
    }
    /// Makes the file's content and length durable. After an error, the state of all data written
    /// since the last sync is unknown.
    fn sync(&mut self) -> io::Result<()>;
}

/// A guard that holds the lock acquired by [`Disk::lock`].
#[derive(Debug)]
pub struct DiskLock {
    _guard: Box<dyn Guard>,
}

trait Guard: Any + Debug + Send + Sync {}
impl<T: Any + Debug + Send + Sync> Guard for T {}

impl DiskLock {
    /// Wraps `held`, a value that releases the lock when it is dropped.
    pub fn new(held: impl Any + Debug + Send + Sync) -> Self {
        Self {
            _guard: Box::new(held),
        }
    }
}
