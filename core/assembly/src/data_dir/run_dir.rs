//! The directory of a node's sockets, which is outside its data directory.

use super::{DataDir, create_private_dir};
use crate::{Error, ErrorKind::DataDir as Kind};
use luthier_env::Rights;
use nix::unistd::{Uid, geteuid};
use std::{
    fmt::Display,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// The parent of root's run directories, which no variable changes.
const OF_ROOT: &str = "/run/luthier";

impl DataDir {
    /// Creates and returns the directory for sockets, whose paths are limited to 108 bytes. It is
    /// named after the ID, because one machine may run several clusters.
    pub(crate) fn run_dir(&self) -> Result<PathBuf, Error> {
        let user = geteuid();
        let is_root = Rights::probe().is_root();
        // The root of a node's namespaces has the user's, which it can no longer work out.
        if let Some(dir) = crate::rootless::run_dir() {
            create_private_dir(dir).map_err(|e| run_dir_error(dir, &e))?;
            return Ok(dir.to_owned());
        }
        let dir = match std::env::var_os("XDG_RUNTIME_DIR") {
            _ if is_root => Path::new(OF_ROOT).join(&self.id),
            Some(base) => Path::new(&base).join("luthier").join(&self.id),
            None => run_dir_in_temp(&std::env::temp_dir(), user, &self.id)?,
        };
        create_private_dir(&dir).map_err(|e| run_dir_error(&dir, &e))?;
        if !is_root && let Err(error) = self.exempt_from_aging(&dir) {
            warn!(
                "cannot protect {} from systemd-tmpfiles: {error}",
                dir.display()
            );
        }
        Ok(dir)
    }

    /// Locks the parent of `run_dir`, which outlasts a purge, so that systemd-tmpfiles skips all
    /// below it: see tmpfiles.d(5). Shims and the holder of the namespaces have locks of their own.
    fn exempt_from_aging(&self, run_dir: &Path) -> std::io::Result<()> {
        let parent = fs::File::open(run_dir.parent().unwrap_or(run_dir))?;
        self.lock.run_files.get_or_init(|| parent).lock_shared()
    }
}

/// Returns the run directory under `temp`, which all users share, and creates its parent.
fn run_dir_in_temp(temp: &Path, user: Uid, id: &str) -> Result<PathBuf, Error> {
    let is_own = |dir: &Path| {
        fs::symlink_metadata(dir).is_ok_and(|found| found.is_dir() && found.uid() == user.as_raw())
    };
    // Earlier releases used one parent for all users, and their shims may still be running.
    let legacy = temp.join("luthier").join(id);
    if is_own(&legacy) {
        return Ok(legacy);
    }
    let parent = temp.join(format!("luthier-{user}"));
    create_private_dir(&parent).map_err(|e| run_dir_error(&parent, &e))?;
    if !is_own(&parent) {
        return Err(run_dir_error(
            &parent,
            &"not a directory owned by this user",
        ));
    }
    Ok(parent.join(id))
}

fn run_dir_error(dir: &Path, error: &dyn Display) -> Error {
    let remedy = if dir.starts_with(OF_ROOT) {
        ""
    } else {
        ": set XDG_RUNTIME_DIR to a writable directory that you own"
    };
    let dir = dir.display();
    Error::message(
        Kind,
        format!("cannot use the run directory {dir}: {error}{remedy}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_dir_is_per_user_unless_an_earlier_release_created_it() {
        let temp = tempfile::tempdir().unwrap();
        let user = geteuid();
        let legacy = temp.path().join("luthier/00000001");
        fs::create_dir_all(&legacy).unwrap();
        assert_eq!(
            run_dir_in_temp(temp.path(), user, "00000001").unwrap(),
            legacy
        );
        let own = temp.path().join(format!("luthier-{user}/00000002"));
        assert_eq!(run_dir_in_temp(temp.path(), user, "00000002").unwrap(), own);
    }

    #[test]
    fn run_dir_of_another_user_is_rejected_and_the_error_names_xdg_runtime_dir() {
        let temp = tempfile::tempdir().unwrap();
        fs::create_dir_all(temp.path().join("luthier/00000001")).unwrap();
        // Everything that this process creates is foreign to `other`.
        let other = Uid::from_raw(geteuid().as_raw() + 1);
        let error = run_dir_in_temp(temp.path(), other, "00000001").unwrap_err();
        let error = error.to_string();
        assert!(error.contains("XDG_RUNTIME_DIR"), "{error}");
        assert!(!error.contains("`data_dir`"), "{error}");
    }
}
