use super::{Disk, DiskFile, DiskLock, system};
use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io,
    path::{Path, PathBuf},
};

/// A [`Disk`] backed by a directory of the local file system.
///
/// # Caveats
/// Windows has no modes. There the directory and its files inherit the access control list of the
/// directory above, so keep secrets below one that others cannot read, such as `%LOCALAPPDATA%`.
#[derive(Debug)]
pub struct RealDisk {
    path: PathBuf,
    writable: bool,
}

/// Name of the lock file. Only the advisory lock on it matters, not its existence.
const LOCK_FILE: &str = "lock";

impl RealDisk {
    /// Opens the directory `path`, creating it with mode 0700 if it is missing.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn new(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let missing: Vec<_> = path.ancestors().take_while(|p| !p.exists()).collect();
        system::create_private_directory(&path)?;
        for parent in missing.iter().filter_map(|p| p.parent()) {
            // Sync the parent, or a power loss could drop the new directory and its content.
            match system::sync_directory(parent) {
                // Windows lets a user create `C:\data`, but not open `C:\` for a flush.
                Err(e) if cfg!(windows) && e.kind() == io::ErrorKind::PermissionDenied => {}
                synced => synced?,
            }
        }
        Ok(Self {
            path,
            writable: true,
        })
    }

    /// Opens the directory `path` without modifying it, so it may be on a file system that was
    /// remounted read-only after a failure.
    ///
    /// Its [lock](Disk::lock) excludes writers but not other readers.
    pub fn read_only(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            writable: false,
        }
    }

    fn file(&self, name: &str, options: &mut OpenOptions) -> io::Result<File> {
        options.read(true).write(self.writable);
        system::open_private(options, &self.path.join(name))
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.writable {
            Ok(())
        } else {
            Err(io::ErrorKind::ReadOnlyFilesystem.into())
        }
    }
}

impl Disk for RealDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            if let Ok(name) = entry.file_name().into_string()
                && name != LOCK_FILE
                && entry.file_type()?.is_file()
            {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(self.file(name, &mut OpenOptions::new())?))
    }
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.check_writable()?;
        Ok(Box::new(self.file(
            name,
            OpenOptions::new().create(true).truncate(true),
        )?))
    }
    #[allow(clippy::disallowed_methods, reason = "the primitive itself")]
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_writable()?;
        fs::rename(self.path.join(from), self.path.join(to))
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.check_writable()?;
        fs::remove_file(self.path.join(name))
    }
    fn sync(&self) -> io::Result<()> {
        system::sync_directory(&self.path)
    }
    fn lock(&self) -> io::Result<DiskLock> {
        let file = match self.file(LOCK_FILE, OpenOptions::new().create(self.writable)) {
            // A writer would have created the lock file, so there is none.
            Err(e) if e.kind() == io::ErrorKind::NotFound && !self.writable => {
                return Ok(DiskLock::new(()));
            }
            file => file?,
        };
        // NFS refuses an exclusive lock on a file that is open read-only.
        let lock_result = if self.writable {
            file.try_lock()
        } else {
            file.try_lock_shared()
        };
        match lock_result {
            Ok(()) => Ok(DiskLock::new(FileLockGuard(file))),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(e)) => Err(e),
        }
    }
}

/// A guard that unlocks the file explicitly. Closing it would not release the lock while a child
/// process holds a copy of the descriptor between fork and exec.
#[derive(Debug)]
struct FileLockGuard(File);

impl Drop for FileLockGuard {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// On Windows, reads and writes also move the file's cursor.
impl DiskFile for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
    fn read(&self, at: u64, out: &mut [u8]) -> io::Result<()> {
        system::read_exact_at(self, out, at)
    }
    fn write(&mut self, at: u64, data: &[u8]) -> io::Result<()> {
        system::write_all_at(self, data, at)
    }
    #[cfg(target_os = "linux")]
    fn write_direct(&mut self, at: u64, data: &[u8]) -> io::Result<()> {
        use crate::linux::set_direct;
        const PAGE_BYTES: usize = 4096;
        let aligned = at.is_multiple_of(PAGE_BYTES as u64) && data.len().is_multiple_of(PAGE_BYTES);
        // One large write would be cached as a single folio, and every later change would sync all
        // of it.
        let by_pages = |file: &Self| {
            let mut pages = data.chunks(PAGE_BYTES).zip((at..).step_by(PAGE_BYTES));
            pages.try_for_each(|(page, at)| system::write_all_at(file, page, at))
        };
        if !aligned || set_direct(self, true).is_err() {
            return by_pages(self);
        }
        // `O_DIRECT` also requires an aligned buffer.
        let mut buffer = Vec::<u8>::with_capacity(PAGE_BYTES + data.len());
        let start = buffer.as_ptr().addr().wrapping_neg() % PAGE_BYTES;
        buffer.resize(start, 0);
        buffer.extend_from_slice(data);
        let written = system::write_all_at(self, &buffer[start..], at);
        set_direct(self, false)?;
        match written {
            // The file system requires larger blocks.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => by_pages(self),
            written => written,
        }
    }
    fn sync(&mut self) -> io::Result<()> {
        self.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_only_disk_rejects_changes_and_respects_lock() {
        let dir = tempfile::tempdir().unwrap();
        let writer = RealDisk::new(&dir).unwrap();
        let reader = RealDisk::read_only(dir.path());
        writer.create("a").unwrap().write(0, b"one").unwrap();
        reader.lock().unwrap();
        assert!(reader.open("a").unwrap().write(0, b"two").is_err());
        assert!(
            reader.create("a").is_err()
                && reader.rename("a", "b").is_err()
                && reader.remove("a").is_err()
        );
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        assert_eq!(fs::read(dir.path().join("a")).unwrap(), b"one");
        for (first, second) in [(&writer, &reader), (&reader, &writer)] {
            let _lock = first.lock().unwrap();
            assert_eq!(second.lock().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        }
    }

    #[test]
    fn aligned_and_unaligned_direct_writes_mix_with_buffered_writes() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = RealDisk::new(&dir).unwrap().create("a").unwrap();
        let mut expected = vec![0; 20_480];
        for (n, (at, length)) in (1..).zip([
            (0, 20_480),
            (100, 7),
            (0, 4096),
            (8192, 512),
            (12_288, 8192),
        ]) {
            file.write_direct(at as u64, &vec![n; length]).unwrap();
            expected[at..at + length].fill(n);
            file.write(at as u64 + 1, &[9]).unwrap();
            expected[at + 1] = 9;
            let mut found = vec![0; expected.len() - 1];
            file.read(1, &mut found).unwrap();
            assert!(found == expected[1..], "after write {n}");
        }
    }
}
