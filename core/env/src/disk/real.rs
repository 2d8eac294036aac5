use super::{Disk, DiskFile, DiskLock};
use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io,
    os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

/// A directory of the machine.
#[derive(Debug)]
pub struct RealDisk(PathBuf);

/// Its presence means nothing; who holds the lock on it has the directory.
const LOCK: &str = "lock";

impl RealDisk {
    /// The directory `path`, made if it is missing, for its owner alone.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn new(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let missing: Vec<_> = path.ancestors().take_while(|p| !p.exists()).collect();
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&path)?;
        for parent in missing.iter().filter_map(|p| p.parent()) {
            File::open(parent)?.sync_all()?; // or a power cut takes the directory with all that is in it
        }
        Ok(Self(path))
    }

    fn file(&self, name: &str, options: &mut OpenOptions) -> io::Result<File> {
        options
            .read(true)
            .write(true)
            .mode(0o600)
            .open(self.0.join(name))
    }
}

impl Disk for RealDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.0)? {
            let entry = entry?;
            if let Ok(name) = entry.file_name().into_string()
                && name != LOCK
                && entry.file_type()?.is_file()
            {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(match self.file(name, &mut OpenOptions::new()) {
            // what is on a disk that has failed can still be rescued
            Err(e) if e.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                File::open(self.0.join(name))?
            }
            file => file?,
        }))
    }
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(self.file(
            name,
            OpenOptions::new().create(true).truncate(true),
        )?))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.0.join(from), self.0.join(to))
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.0.join(name))
    }
    fn sync(&self) -> io::Result<()> {
        File::open(&self.0)?.sync_all()
    }
    fn lock(&self) -> io::Result<DiskLock> {
        let file = self.file(LOCK, OpenOptions::new().create(true))?;
        match file.try_lock() {
            Ok(()) => Ok(DiskLock::new(Locked(file))),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(e)) => Err(e),
        }
    }
}

/// Closing the file would not free the lock while a child process, between fork and exec, has a copy of the descriptor.
#[derive(Debug)]
struct Locked(File);

impl Drop for Locked {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

impl DiskFile for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
    fn read(&self, at: u64, out: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(out, at)
    }
    fn write(&mut self, at: u64, data: &[u8]) -> io::Result<()> {
        self.write_all_at(data, at)
    }
    fn sync(&mut self) -> io::Result<()> {
        self.sync_data()
    }
}
