//! Removal on a system other than Linux, where no container mounts anything.

use std::{fs, io, path::Path};

/// Removes a file, a link, or a directory with its content, if it exists. Directories that their
/// owner may not read or change are removed too.
///
/// # Errors
/// Returns the first file system error.
#[allow(
    clippy::disallowed_methods,
    reason = "the walk of this crate needs Linux"
)]
#[cfg_attr(
    target_os = "linux",
    allow(unreachable_pub, reason = "only tests use it there")
)]
pub fn remove(path: impl AsRef<Path>) -> io::Result<()> {
    // A trailing `/` or `/.` would make a symbolic link resolve.
    let path = path.as_ref().components().as_path();
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path).or_else(|error| {
            if error.kind() != io::ErrorKind::PermissionDenied {
                return Err(error);
            }
            open_directories(path)?;
            fs::remove_dir_all(path)
        }),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Gives the owner all rights on each directory of a tree, and follows no link.
fn open_directories(root: &Path) -> io::Result<()> {
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        #[cfg(unix)]
        fs::set_permissions(
            &directory,
            std::os::unix::fs::PermissionsExt::from_mode(0o700),
        )?;

        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                pending.push(entry.path());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn closed_directories_are_opened_and_removed_but_not_the_target_of_a_link() {
        let temp = tempfile::tempdir().unwrap();
        let [tree, inner, outside] =
            ["tree", "tree/a", "outside"].map(|name| temp.path().join(name));
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
        let close =
            |path: &Path| fs::set_permissions(path, PermissionsExt::from_mode(0o555)).unwrap();
        fs::create_dir_all(&inner).unwrap();
        fs::create_dir(&outside).unwrap();
        symlink(&outside, inner.join("link")).unwrap();
        close(&inner);
        close(&outside);

        // Root is never refused, so this step is checked by itself.
        open_directories(&tree).unwrap();
        assert_eq!([mode(&inner), mode(&outside)], [0o700, 0o555]);

        close(&inner);
        remove(&tree).unwrap();
        assert!(!tree.exists() && outside.exists());
    }
}
