//! The removal of a directory that may also hold the user's files.

use crate::{names, remove};
use std::{
    fs,
    io::{self, ErrorKind},
    path::Path,
};

/// Removes the entries whose names pass `is_own`, and then the directory unless it has others. It
/// does nothing if `directory` is missing, a file or a symbolic link.
///
/// # Errors
/// The directory cannot be read, or an entry cannot be removed.
pub fn remove_matching(directory: &Path, is_own: impl Fn(&str) -> bool) -> io::Result<()> {
    if directory.is_symlink() || directory.is_file() {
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

/// Returns the name of the file for which `name` is a temporary one, or else `name`.
pub fn final_name(name: &str) -> &str {
    name.strip_suffix(".luthier.new")
        .or_else(|| name.strip_suffix(".new"))
        .unwrap_or(name)
}

/// Removes the sockets, FIFOs and device nodes in the top `levels` of a directory, and then each
/// directory there that is empty. Regular files and links stay. Nothing may be mounted inside.
///
/// # Errors
/// A directory cannot be read, or an entry cannot be removed.
pub fn remove_special_files(directory: &Path, levels: usize) -> io::Result<()> {
    if levels == 0 || !directory.symlink_metadata().is_ok_and(|it| it.is_dir()) {
        return Ok(());
    }
    for name in names(directory)? {
        remove_special_files(&directory.join(name), levels - 1)?;
    }
    remove_matching(directory, |name| {
        let found = directory.join(name).symlink_metadata();
        found.is_ok_and(|it| !it.is_dir() && !it.is_file() && !it.is_symlink())
    })
}
