//! Tests and listings of single paths. Unlike a walk, they follow symbolic links.

use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    fs,
    io::{
        self,
        ErrorKind::{NotADirectory, NotFound},
    },
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// The lengths of containers' IDs, layers' names, static pods' UIDs and digests.
const ID_DIGITS: [usize; 4] = [16, 24, 32, 64];
const UUID_GROUP_DIGITS: [usize; 5] = [8, 4, 4, 4, 12];

/// Returns whether both paths lead to one file, through whatever links and mounts.
///
/// # Errors
/// Either path is missing or cannot be inspected.
pub fn is_same_file(a: &Path, b: &Path) -> io::Result<bool> {
    let a = fs::metadata(a)?;
    let b = fs::metadata(b)?;
    Ok(a.dev() == b.dev() && a.ino() == b.ino())
}

/// Returns whether `path` is missing, an empty directory, or the root of an empty disk. A dangling
/// link is not vacant.
///
/// # Errors
/// The directory cannot be read.
pub fn is_vacant(path: &Path) -> io::Result<bool> {
    let listed = match fs::read_dir(path) {
        Err(e) if e.kind() == NotFound => return Ok(!path.is_symlink()),
        Err(e) if e.kind() == NotADirectory => return Ok(false),
        listed => listed?,
    };
    for entry in listed {
        if entry?.file_name() != "lost+found" {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the names in a directory. A path that is missing or not a directory has none.
///
/// # Errors
/// The directory cannot be read.
pub fn names(directory: &Path) -> io::Result<BTreeSet<OsString>> {
    let listed: io::Result<BTreeSet<_>> =
        fs::read_dir(directory).and_then(|all| all.map(|entry| Ok(entry?.file_name())).collect());
    match listed {
        Err(e) if matches!(e.kind(), NotFound | NotADirectory) => Ok(BTreeSet::new()),
        other => other,
    }
}

/// Returns the paths of the [`names`] in a directory.
///
/// # Errors
/// The directory cannot be read.
pub fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let found = names(directory)?;
    Ok(found.iter().map(|name| directory.join(name)).collect())
}

/// Lists a directory lazily, and skips what cannot be read, as a search of `/proc` must.
pub fn readable_entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let listed = fs::read_dir(directory).into_iter().flatten();
    listed.flatten().map(|entry| entry.path())
}

/// Returns whether `name` is a UUID, or has 16, 24, 32 or 64 hex digits. A search for leftovers uses
/// it to skip the user's files.
pub fn is_generated_name(name: impl AsRef<OsStr>) -> bool {
    let bytes = name.as_ref().as_encoded_bytes();
    let is_hex = |part: &[u8]| part.iter().all(u8::is_ascii_hexdigit);
    if is_hex(bytes) {
        return ID_DIGITS.contains(&bytes.len());
    }
    let groups = bytes.split(|byte| *byte == b'-');
    groups.clone().all(is_hex) && groups.map(<[u8]>::len).eq(UUID_GROUP_DIGITS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn missing_path_is_empty_and_an_unreadable_one_is_an_error() {
        let temp = tempfile::tempdir().unwrap();
        let [missing, dangling, cycle] =
            ["missing", "dangling", "cycle"].map(|name| temp.path().join(name));
        symlink(&missing, &dangling).unwrap();
        symlink(&cycle, &cycle).unwrap();

        assert!(is_vacant(&missing).unwrap());
        assert!(!is_vacant(&dangling).unwrap());
        assert!(entries(&missing).unwrap().is_empty());
        is_vacant(&cycle).unwrap_err();
        entries(&cycle).unwrap_err();
        is_same_file(&missing, &missing).unwrap_err();
    }

    #[test]
    fn uid_is_a_generated_name_and_a_date_or_a_renamed_copy_is_not() {
        let uid = "6f1c2a34-0b5d-4e6f-8a7b-9c0d1e2f3a4b";
        assert!(is_generated_name(uid));
        assert!(!is_generated_name(format!("{uid}.bak")));
        assert!(!is_generated_name("2026-01-01-12-00-00"));
        assert!(!is_generated_name("20260101120000000"));
    }
}
