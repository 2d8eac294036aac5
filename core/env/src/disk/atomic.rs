//! Atomic replacement of a file: write a temporary sibling, sync it, rename it, sync the directory.

use super::{Disk, DiskFile, system};
use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
};

/// Atomically and durably replaces a small file with one that only its owner can read.
///
/// After a crash the file has either the old or the new content. Once this function returns, it has
/// the new content.
///
/// # Assumptions
/// There is no concurrent writer of the file or of its temporary sibling, `<path>.luthier.new`.
///
/// # Caveats
/// On Windows, the file inherits the access control list of its directory, and so is only as
/// private as that.
///
/// # Errors
/// Returns any file system error.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = AtomicFile::create(path)?;
    file.write_all(content)?;
    file.commit()
}

/// Replaces a file like [`replace_file`], without waiting for the disk.
///
/// Readers, and the successor of a killed process, find the old or the new content. After a power
/// cut the file may be empty, so use this only for state that ends with the boot.
///
/// # Errors
/// Returns any file system error.
pub fn replace_file_unsynced(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = AtomicFile::create(path)?;
    file.write_all(content)?;
    file.commit_unsynced()
}

/// Replaces a file of a [`Disk`] like [`replace_file`], and returns the new file.
///
/// # Errors
/// Returns any error of `write` or of the disk.
#[allow(clippy::disallowed_methods, reason = "the one atomic write")]
pub fn replace_disk_file(
    disk: &dyn Disk,
    name: &str,
    write: impl FnOnce(&mut dyn DiskFile) -> io::Result<()>,
) -> io::Result<Box<dyn DiskFile>> {
    let temporary = format!("{name}.new");
    let mut file = disk.create(&temporary)?;
    let written = write(&mut *file)
        .and_then(|()| file.sync())
        .and_then(|()| disk.rename(&temporary, name))
        .and_then(|()| disk.sync());
    if let Err(error) = written {
        // Frees the space if the disk is full. The first error is the one to report.
        let _ = disk.remove(&temporary);
        return Err(error);
    }
    Ok(file)
}

/// A new file with mode 0600 that gets its name when it is committed.
///
/// It is [`replace_file`] in steps, for content that is streamed or needs another mode or owner.
/// Dropping it without a commit removes the temporary file and keeps the old content.
///
/// # Caveats
/// Windows has no modes. There the file inherits the access control list of its directory.
#[derive(Debug)]
pub struct AtomicFile {
    file: File,
    path: PathBuf,
    /// `None` after the rename.
    temporary: Option<PathBuf>,
}

impl AtomicFile {
    /// Starts to replace `path`, in `<path>.luthier.new`. Neither may have a concurrent writer.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn create(path: &Path) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let temporary = path.with_added_extension("luthier.new");

        // A file that an interrupted write has left may have another mode.
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Self::open(path, temporary),
        }
    }

    /// Starts to replace `path`, in the first sibling `.<name>.<number>` that does not exist.
    ///
    /// Use this in a directory that others write to. A killed process leaves the sibling behind.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn create_unique(path: &Path) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let mut number = 0_u64;
        loop {
            let mut name = OsString::from(".");
            name.push(path.file_name().unwrap_or_default());
            name.push(format!(".{number:06}"));
            match Self::open(path.clone(), path.with_file_name(name)) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
                other => return other,
            }
        }
    }

    /// Returns the new file, which is open for reading and writing.
    pub fn as_file(&self) -> &File {
        &self.file
    }

    /// Gives the file its name. Both content and name then survive a power cut.
    ///
    /// # Errors
    /// Returns any file system error. The path then has either the old or the new content.
    pub fn commit(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        self.rename()?;
        system::sync_directory(self.path.parent().unwrap_or(&self.path))
    }

    /// Gives the file its name, with the guarantees of [`replace_file_unsynced`].
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn commit_unsynced(mut self) -> io::Result<()> {
        self.rename()
    }

    fn open(path: PathBuf, temporary: PathBuf) -> io::Result<Self> {
        let mut options = File::options();
        options.read(true).write(true).create_new(true);
        Ok(Self {
            file: system::open_private(&mut options, &temporary)?,
            path,
            temporary: Some(temporary),
        })
    }

    #[allow(clippy::disallowed_methods, reason = "the one atomic write")]
    fn rename(&mut self) -> io::Result<()> {
        if let Some(temporary) = &self.temporary {
            fs::rename(temporary, &self.path)?;
        }
        self.temporary = None;
        Ok(())
    }
}

impl Write for AtomicFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Write::write(&mut self.file, bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if let Some(temporary) = &self.temporary {
            // The caller reports the error that made it give up.
            let _ = fs::remove_file(temporary);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(unix)]
    fn replace_file_sets_mode_0600_despite_stale_temporary_file() {
        use std::os::unix::fs::PermissionsExt;

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key.pem");
        for left in [path.clone(), path.with_added_extension("luthier.new")] {
            fs::write(left, "a longer text").unwrap();
        }
        replace_file(&path, b"short").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"short");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }

    #[test]
    fn abandoned_write_leaves_nothing_and_does_not_disturb_a_concurrent_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        replace_file_unsynced(&path, b"old").unwrap();

        let mut kept = AtomicFile::create_unique(&path).unwrap();
        let mut abandoned = AtomicFile::create_unique(&path).unwrap();
        kept.write_all(b"kept").unwrap();
        abandoned.write_all(b"abandoned").unwrap();
        drop(abandoned);
        assert_eq!(fs::read(&path).unwrap(), b"old");

        kept.commit().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"kept");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}
