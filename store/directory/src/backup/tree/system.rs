//! The system calls that only Linux has. Elsewhere they fail.

#[cfg(target_os = "linux")]
pub(crate) use linux::{create_special, next_data, pin, sync};
#[cfg(not(target_os = "linux"))]
pub(crate) use other::{create_special, next_data, pin, sync};

#[cfg(target_os = "linux")]
mod linux {
    use nix::{
        errno::Errno,
        fcntl::{OFlag, open},
        sys::stat::{Mode, SFlag, mknod},
        unistd::{Whence, lseek, syncfs},
    };
    use std::{fs::File, io, path::Path};

    /// Refers to a file or link without opening it, so that its type cannot change.
    pub(crate) fn pin(path: &Path) -> io::Result<File> {
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        Ok(File::from(open(path, flags, Mode::empty())?))
    }

    /// Returns the first offset from `offset` on that is not in a hole.
    pub(crate) fn next_data(file: &File, offset: u64) -> io::Result<Option<u64>> {
        match lseek(file, offset.cast_signed(), Whence::SeekData) {
            Err(Errno::ENXIO) => Ok(None),
            found => Ok(Some(found?.cast_unsigned())),
        }
    }

    /// Creates a FIFO or a device of the type in `mode`.
    pub(crate) fn create_special(path: &Path, mode: u32, device: u64) -> io::Result<()> {
        Ok(mknod(
            path,
            SFlag::from_bits_truncate(mode),
            Mode::empty(),
            device,
        )?)
    }

    /// Syncs the whole file system of a directory.
    pub(crate) fn sync(directory: &Path) -> io::Result<()> {
        Ok(syncfs(File::open(directory)?)?)
    }
}

#[cfg(not(target_os = "linux"))]
mod other {
    use std::{fs::File, io, path::Path};

    pub(crate) fn pin(_: &Path) -> io::Result<File> {
        needs_linux()
    }

    pub(crate) fn next_data(_: &File, offset: u64) -> io::Result<Option<u64>> {
        Ok(Some(offset))
    }

    pub(crate) fn create_special(_: &Path, _: u32, _: u64) -> io::Result<()> {
        needs_linux()
    }

    pub(crate) fn sync(_: &Path) -> io::Result<()> {
        needs_linux()
    }

    fn needs_linux<T>() -> io::Result<T> {
        Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "backups need Linux",
        ))
    }
}
