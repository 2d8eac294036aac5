//! Writing a file that holds credentials.

use luthier_env::AtomicFile;
use std::{
    fs,
    io::{self, Write},
    os::unix::fs::{FileExt, MetadataExt, PermissionsExt, fchown},
    path::Path,
};

/// Writes a file with mode 0600. It replaces the file instead of overwriting it, because another
/// user may have the old one open.
pub fn write_private(path: &Path, content: &[u8]) -> io::Result<()> {
    write_with_mode(path, content, 0o600)
}

/// Writes a file like [`write_private`], with the permission bits `mode`.
pub(super) fn write_with_mode(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let old = fs::metadata(path).ok();
    if old.as_ref().is_some_and(|old| !old.is_file()) {
        return fs::write(path, content); // a pipe or a terminal
    }
    let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
    let directory = path.parent().unwrap_or(&path);
    let replace = || {
        let mut new = AtomicFile::create_unique(&path)?;
        new.write_all(content)?;
        // Keep the owner when root writes a user's `~/.kube/config`, but not in a shared directory,
        // where any user could have created the file. In a user namespace, the user's other groups
        // appear as a subordinate one.
        let owner = fs::metadata(directory)?.uid();
        let has_real_ids = !crate::rootless::is_active();
        if let Some(old) = old
            .as_ref()
            .filter(|old| has_real_ids && old.uid() == owner)
        {
            fchown(new.as_file(), Some(old.uid()), Some(old.gid()))?;
        }
        if mode != 0o600 {
            new.as_file()
                .set_permissions(fs::Permissions::from_mode(mode))?;
        }
        new.commit()
    };
    match replace() {
        // The file is a mount point, its directory is read-only, or the disk is full.
        Err(_) if old.is_some() => {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
            overwrite(&path, content)
        }
        replaced => replaced,
    }
}

/// Overwrites a text file in place. It grows first, so that a full disk leaves the old content.
fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let file = fs::File::options().write(true).open(path)?;
    let old_bytes = file.metadata()?.len();
    let padding = vec![b'\n'; content.len().saturating_sub(old_bytes as usize)];
    if let Err(error) = file.write_all_at(&padding, old_bytes) {
        file.set_len(old_bytes)?;
        return Err(error);
    }

    file.write_all_at(content, 0)?;
    file.set_len(content.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeconfig_written_over_a_world_readable_file_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        fs::write(&file, "old").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let earlier_reader = fs::File::open(&file).unwrap();
        write_private(&link, b"key").unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "key");
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
        assert_eq!(io::read_to_string(earlier_reader).unwrap(), "old");
    }
}
