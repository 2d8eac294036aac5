//! The removal of a directory that may also hold the user's files.

use crate::{names, remove};
use std::{
    fs,
    io::{self, ErrorKind},
    path::Path,
};

/// Removes the entries whose names pass `is_own`, and then the directory unless it has others. It
/// does nothing if `directory` is missing or a symbolic link.
///
/// # Errors
/// The directory cannot be read, or an entry cannot be removed.
pub fn remove_matching(directory: &Path, is_own: impl Fn(&str) -> bool) -> io::Result<()> {
    if directory.is_symlink() {
        return Ok(());
    }
    for name in names(directory)? {
        if name.to_str().is_some_and(&is_own) {
            remove(directory.join(name))?;
        }
    }
    match fs::remove_dir(directory) {
        Err(e) if matches!(e.kind(), ErrorKind::DirectoryNotEmpty | ErrorKind::NotFound) => Ok(()),
        removed => removed,
    }
}
