//! Resolves symbolic links in a file tree as a process would whose root directory it is.

use std::{
    ffi::OsString,
    io,
    path::{Path, PathBuf},
};

/// The maximum number of components visited for one path, including those of link targets.
const MAX_STEPS: usize = 1024;

/// Returns the absolute path without links and `..`. It need not exist.
///
/// `read_link` gets such a path, and returns the target if there is a link.
pub(crate) fn resolve(
    path: &Path,
    mut read_link: impl FnMut(&Path) -> io::Result<Option<PathBuf>>,
) -> io::Result<PathBuf> {
    let reversed = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
    let mut pending = reversed(path);
    let mut at = PathBuf::from("/");

    for _ in 0..MAX_STEPS {
        let Some(part) = pending.pop() else {
            return Ok(at);
        };
        match part.as_encoded_bytes() {
            b"." => continue,
            b".." => {
                at.pop();
                continue;
            }
            // The root replaces the path
            _ => at.push(part),
        }
        if let Some(target) = read_link(&at)? {
            at.pop();
            pending.extend(reversed(&target));
        }
    }
    Err(io::Error::other("too many levels of symbolic links"))
}

/// Resolves `path` in the directory `root`, which nothing else may change meanwhile. The result is
/// relative to `root`.
pub(crate) fn resolve_in(root: &Path, path: &Path) -> io::Result<PathBuf> {
    let resolved = resolve(path, |at| Ok(std::fs::read_link(root.join(clean(at))).ok()));
    Ok(clean(&resolved?))
}

/// Returns the path without a leading slash, `.` and `..`, by its text alone. As at the root of a
/// file system, a `..` at the top leads nowhere.
pub(crate) fn clean(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for part in path {
        match part.as_encoded_bytes() {
            b"/" | b"." => {}
            b".." => drop(clean.pop()),
            _ => clean.push(part),
        }
    }
    clean
}
