//! A directory in which the files of an archive are laid out.

use crate::{Outcome, process::capture};
use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Command,
};

/// With the filter for x86's jumps and a large dictionary, the files are a twentieth smaller.
pub(super) const XZ_OPTIONS: &str = "--x86 --lzma2=preset=9,pb=0,lc=4";

/// A directory that is removed on drop. The modes of its entries do not depend on the umask, and
/// their paths start at the directory, with or without a leading slash.
pub(super) struct Tree(PathBuf);

impl Tree {
    /// Creates an empty directory, in place of one that an interrupted run has left.
    pub(super) fn create(path: PathBuf) -> Result<Self, String> {
        luthier_fstree::remove(&path).map_err(|e| format!("{}: {e}", path.display()))?;
        let tree = Self(path);
        tree.add_directory("", 0o755)?;
        Ok(tree)
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn add(&self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> Outcome {
        self.make(path.as_ref(), Some(0o644), |file| fs::write(file, content))
    }

    pub(super) fn add_program(&self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> Outcome {
        self.make(path.as_ref(), Some(0o755), |file| fs::write(file, content))
    }

    pub(super) fn add_directory(&self, path: &str, mode: u32) -> Outcome {
        self.make(path.as_ref(), Some(mode), |new| fs::create_dir_all(new))
    }

    pub(super) fn add_link(&self, path: &str, target: &str) -> Outcome {
        self.make(path.as_ref(), None, |link| symlink(target, link))
    }

    /// Writes the entries to a tar file, as root's and with `time` in Unix seconds. A name that
    /// ends in `.xz` compresses it.
    pub(super) fn pack(&self, file: &Path, time: &str) -> Outcome {
        let entries = super::list(&self.0)?;
        let mut tar = Command::new("tar");
        tar.args(["--create", "--auto-compress", "--sort=name"]);
        tar.args(["--owner=0", "--group=0", "--numeric-owner"]);
        tar.arg(format!("--mtime=@{time}")).arg("--file").arg(file);
        tar.args(entries.iter().filter_map(|entry| entry.file_name()));
        capture(tar.env("XZ_OPT", XZ_OPTIONS).current_dir(&self.0)).map(drop)
    }

    fn make(
        &self,
        path: &Path,
        mode: Option<u32>,
        create: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Outcome {
        let path = self.0.join(path.strip_prefix("/").unwrap_or(path));
        let set_mode = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode));
        let missing = Vec::from_iter(path.ancestors().skip(1).take_while(|dir| !dir.exists()));

        let make = || {
            for directory in missing.into_iter().rev() {
                fs::create_dir(directory)?;
                set_mode(directory, 0o755)?;
            }
            create(&path)?;
            mode.map_or(Ok(()), |mode| set_mode(&path, mode))
        };
        make().map_err(|e| format!("{}: {e}", path.display()))
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        let _ = luthier_fstree::remove(&self.0);
    }
}
