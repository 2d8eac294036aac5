//! The error of an operation on a directory.

use std::{
    fmt, io,
    path::{Path, PathBuf},
};

/// The reason why a directory or a file, whose path each variant has, cannot be used.
#[derive(Debug)]
#[non_exhaustive]
pub enum Error {
    /// It cannot be read or written.
    Io(PathBuf, io::Error),
    /// It is locked, by the process with this ID if that is known.
    Locked(PathBuf, Option<u32>),
    /// It is at a path that the program of this name needs, and is not the program's.
    Foreign(PathBuf, &'static str),
    /// A later release has written it.
    Newer(PathBuf),
    /// It is a mount point inside a directory that was to be removed.
    Mounted(PathBuf),
}

impl Error {
    pub(crate) fn io(path: &Path, cause: io::Error) -> Self {
        Self::Io(path.to_owned(), cause)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, fault) = match self {
            Self::Io(path, cause) => return write!(f, "{}: {cause}", path.display()),
            Self::Locked(path, Some(pid)) => {
                return write!(f, "{} is in use by process {pid}", path.display());
            }
            Self::Locked(path, None) => (path, "is in use by another process"),
            Self::Foreign(path, name) => {
                return write!(
                    f,
                    "{} is not known to be {name}'s, and {name} needs that path: move it away",
                    path.display()
                );
            }
            Self::Newer(path) => (path, "is of a newer version: use the release that wrote it"),
            Self::Mounted(path) => (
                path,
                "is a mount point, and may hold files from elsewhere: unmount it, and try again",
            ),
        };
        write!(f, "{} {fault}", path.display())
    }
}

impl std::error::Error for Error {}
