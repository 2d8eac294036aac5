use std::{any::Any, fmt::Debug, io};

mod memory;
mod real;

pub use memory::MemoryDisk;
pub use real::{RealDisk, replace_file};

/// One directory on something that keeps data, as those see it who must survive a crash. Names are plain, without folders.
///
/// # Guarantees
/// - What was written before [`DiskFile::sync`] returned is there after a crash. Of later writes, any 512-byte sector may be
///   there or not, each whole.
/// - Names made, changed and removed before [`sync`](Self::sync) returned are so after a crash. Of later ones some first may be.
pub trait Disk: Debug + Send + Sync + 'static {
    /// The names there are, in order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Opens a file that is there. On a disk that is read-only, it may be the writes that fail.
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;
    /// Makes an empty file that only its owner can read; one of this name is emptied.
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;
    /// Gives a file another name, in place of any file that has it.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes the names last.
    fn sync(&self) -> io::Result<()>;
    /// Takes the directory for oneself, until the [`DiskLock`] is dropped or the process ends.
    ///
    /// # Errors
    /// [`WouldBlock`](io::ErrorKind::WouldBlock) if another has it.
    fn lock(&self) -> io::Result<DiskLock>;
}

/// An open file. Positions and lengths are in bytes.
#[expect(
    clippy::len_without_is_empty,
    reason = "a length on a disk, not a collection"
)]
pub trait DiskFile: Debug + Send {
    /// How long it is.
    fn len(&self) -> io::Result<u64>;
    /// Fills `out` from `at` on.
    ///
    /// # Errors
    /// [`UnexpectedEof`](io::ErrorKind::UnexpectedEof) if the file ends before.
    fn read(&self, at: u64, out: &mut [u8]) -> io::Result<()>;
    /// Writes `data` at `at`, beyond the end too.
    fn write(&mut self, at: u64, data: &[u8]) -> io::Result<()>;
    /// [`write`](Self::write) for data that is synced next and not read soon. Whole pages of 4 KiB may go past the system's cache
    /// (`O_DIRECT` on Linux), which takes less time and processor.
    fn write_direct(&mut self, at: u64, data: &[u8]) -> io::Result<()> {
        self.write(at, data)
    }
    /// Makes content and length last. After an error nothing is known of what was written since the last one.
    fn sync(&mut self) -> io::Result<()>;
}

/// A directory taken by [`Disk::lock`].
#[derive(Debug)]
pub struct DiskLock {
    _held: Box<dyn Held>,
}

trait Held: Any + Debug + Send + Sync {}
impl<T: Any + Debug + Send + Sync> Held for T {}

impl DiskLock {
    /// Held as long as `held` is not dropped.
    pub fn new(held: impl Any + Debug + Send + Sync) -> Self {
        Self {
            _held: Box::new(held),
        }
    }
}
