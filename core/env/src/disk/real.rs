use super::{Disk, DiskFile, DiskLock};
use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io,
    os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

/// A directory of the machine.
#[derive(Debug)]
pub struct RealDisk {
    path: PathBuf,
    writable: bool,
}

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
        Ok(Self {
            path,
            writable: true,
        })
    }

    /// The directory `path`, of which nothing is changed: it may be on a file system that is read-only, as after a failure. Its
    /// [lock](Disk::lock) keeps out writers, but no other reader.
    pub fn read_only(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            writable: false,
        }
    }

    fn file(&self, name: &str, options: &mut OpenOptions) -> io::Result<File> {
        options
            .read(true)
            .write(self.writable)
            .mode(0o600)
            .open(self.path.join(name))
    }

    fn may_change(&self) -> io::Result<()> {
        match self.writable {
            true => Ok(()),
            false => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
        }
    }
}

/// Replaces a small file by one that only its owner can read. After a crash it is the old one or the new, and once this has returned the new.
///
/// # Assumptions
/// Nobody else writes it, or the file beside it whose name ends with a further `.new`.
///
/// # Errors
/// Those of the file system.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let new = path.with_added_extension("new");
    match fs::remove_file(&new) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {} // what an interrupted write left behind may have another mode
    }
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&new)?;
    file.write_all_at(content, 0)?;
    file.sync()?;
    fs::rename(&new, &path)?;
    File::open(path.parent().unwrap_or(&path))?.sync_all()
}

impl Disk for RealDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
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
        Ok(Box::new(self.file(name, &mut OpenOptions::new())?))
    }
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.may_change()?;
        Ok(Box::new(self.file(
            name,
            OpenOptions::new().create(true).truncate(true),
        )?))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.may_change()?;
        fs::rename(self.path.join(from), self.path.join(to))
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.may_change()?;
        fs::remove_file(self.path.join(name))
    }
    fn sync(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }
    fn lock(&self) -> io::Result<DiskLock> {
        let file = match self.file(LOCK, OpenOptions::new().create(self.writable)) {
            // whoever had the directory would have made the file
            Err(e) if e.kind() == io::ErrorKind::NotFound && !self.writable => {
                return Ok(DiskLock::new(()));
            }
            file => file?,
        };
        // NFS gives no exclusive lock on a file that is open for reading
        let taken = if self.writable {
            file.try_lock()
        } else {
            file.try_lock_shared()
        };
        match taken {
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
    #[cfg(target_os = "linux")]
    fn write_direct(&mut self, at: u64, data: &[u8]) -> io::Result<()> {
        use crate::linux::set_direct;
        const PAGE: usize = 4096;
        let whole = at.is_multiple_of(PAGE as u64) && data.len().is_multiple_of(PAGE);
        // one large write would be cached as one folio, and all of it be synced for each later change
        let by_pages = |file: &Self| {
            let mut pages = data.chunks(PAGE).zip((at..).step_by(PAGE));
            pages.try_for_each(|(page, at)| file.write_all_at(page, at))
        };
        if !whole || set_direct(self, true).is_err() {
            return by_pages(self);
        }
        // the memory has to be aligned too
        let mut buffer = Vec::<u8>::with_capacity(PAGE + data.len());
        let start = buffer.as_ptr().addr().wrapping_neg() % PAGE;
        buffer.resize(start, 0);
        buffer.extend_from_slice(data);
        let written = self.write_all_at(&buffer[start..], at);
        set_direct(self, false)?;
        match written {
            // the file system wants larger blocks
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
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_read_only_disk_changes_nothing_and_respects_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let (writer, reader) = (
            RealDisk::new(&dir).unwrap(),
            RealDisk::read_only(dir.path()),
        );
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
    fn direct_writes_mix_with_others_whether_they_are_whole_pages_or_not() {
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

    #[test]
    fn a_replaced_file_is_private_whatever_was_left_behind() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key.pem");
        for left in [path.clone(), path.with_added_extension("new")] {
            fs::write(left, "a longer text").unwrap();
        }
        replace_file(&path, b"short").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"short");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}
