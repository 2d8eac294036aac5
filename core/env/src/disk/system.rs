//! The file operations that differ between Unix and Windows.

#[cfg(unix)]
pub(super) use unix::*;
#[cfg(windows)]
pub(super) use windows::*;

#[cfg(unix)]
mod unix {
    use std::{
        fs::{DirBuilder, File, OpenOptions},
        io,
        os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt},
        path::Path,
    };

    /// Opens a file, and gives it mode 0600 if that creates it.
    pub(crate) fn open_private(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
        options.mode(0o600).open(path)
    }

    /// Creates a directory and its missing ancestors with mode 0700.
    pub(crate) fn create_private_directory(path: &Path) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    /// On macOS, `std` syncs with `F_FULLFSYNC`, which also flushes the drive's cache.
    pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }

    pub(crate) fn read_exact_at(file: &File, out: &mut [u8], at: u64) -> io::Result<()> {
        file.read_exact_at(out, at)
    }

    pub(crate) fn write_all_at(file: &File, data: &[u8], at: u64) -> io::Result<()> {
        file.write_all_at(data, at)
    }
}

#[cfg(windows)]
mod windows {
    use std::{
        fs::{self, File, OpenOptions},
        io::{self, ErrorKind},
        os::windows::fs::{FileExt, OpenOptionsExt},
        path::Path,
    };

    /// The flag without which `CreateFileW` opens no directory.
    const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;

    /// Opens a file. A new one inherits the access control list of its directory.
    pub(crate) fn open_private(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
        options.open(path)
    }

    /// Creates a directory and its missing ancestors, which inherit an access control list.
    pub(crate) fn create_private_directory(path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
        // `FlushFileBuffers` requires write access.
        let mut options = File::options();
        options.write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
        options.open(path)?.sync_all()
    }

    pub(crate) fn read_exact_at(file: &File, mut out: &mut [u8], mut at: u64) -> io::Result<()> {
        while !out.is_empty() {
            let count = file.seek_read(out, at)?;
            if count == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            out = &mut out[count..];
            at += count as u64;
        }
        Ok(())
    }

    pub(crate) fn write_all_at(file: &File, mut data: &[u8], mut at: u64) -> io::Result<()> {
        while !data.is_empty() {
            let count = file.seek_write(data, at)?;
            if count == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
            data = &data[count..];
            at += count as u64;
        }
        Ok(())
    }
}
