//! `fsGroup` for volumes that have content before the pod starts.

use nix::{
    errno::Errno,
    fcntl::{AtFlags, OFlag, open, openat},
    sys::stat::{Mode, SFlag, fstat},
    unistd::{Gid, fchownat},
};
use std::{
    fs, io,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::PermissionsExt,
    },
    path::Path,
};

const FILE_BITS: u32 = 0o660;
const DIRECTORY_BITS: u32 = 0o2770;
/// The maximum directory depth. Each level holds two file descriptors.
const MAX_DEPTH: usize = 256;

/// A pod's `fsGroup` and `fsGroupChangePolicy`.
#[derive(Copy, Clone, Debug)]
pub(super) struct FsGroup {
    pub(super) id: u32,
    /// `OnRootMismatch`: a volume whose root has the group and its permissions is left alone.
    pub(super) trust_root: bool,
}

impl FsGroup {
    /// Gives the group read and write access to everything in `volume`. Symbolic links inside are
    /// never followed, even if another pod swaps one in meanwhile.
    pub(super) fn apply(self, volume: &Path) -> io::Result<()> {
        let root = open(volume, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
        let stat = fstat(&root)?;
        let matches = stat.st_gid == self.id && stat.st_mode & DIRECTORY_BITS == DIRECTORY_BITS;
        if self.trust_root && matches {
            return Ok(());
        }
        self.change(&root, 0)
    }

    /// Changes a directory after its content, so that a matching root proves a finished walk.
    fn change(self, file: &OwnedFd, depth: usize) -> io::Result<()> {
        let stat = fstat(file)?;
        let kind = SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let mut bits = FILE_BITS;
        if kind == SFlag::S_IFDIR {
            if depth == MAX_DEPTH {
                let why = format!("directories are nested more than {MAX_DEPTH} deep");
                return Err(io::Error::other(why));
            }
            bits = DIRECTORY_BITS;
            let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            for entry in fs::read_dir(&path)? {
                match openat(file, entry?.file_name().as_os_str(), flags, Mode::empty()) {
                    Ok(child) => self.change(&child, depth + 1)?,
                    Err(Errno::ENOENT) => {}
                    Err(e) => return Err(e.into()),
                }
            }
        }
        if stat.st_gid != self.id {
            let group = Some(Gid::from_raw(self.id));
            fchownat(file, "", None, group, AtFlags::AT_EMPTY_PATH)?;
        }
        // A change of the group clears the setuid and setgid bits.
        if kind != SFlag::S_IFLNK && (stat.st_gid != self.id || stat.st_mode & bits != bits) {
            let mode = stat.st_mode & 0o7777 | bits;
            fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::unistd::{getegid, geteuid};
    use std::os::unix::fs::{MetadataExt, symlink};

    #[test]
    fn group_gets_access_without_following_links_and_a_matching_root_can_skip_the_walk() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let chmod = |name, mode| fs::set_permissions(at(name), fs::Permissions::from_mode(mode));
        let mode = |name| fs::metadata(at(name)).unwrap().mode() & 0o7777;
        fs::create_dir_all(at("v/sub")).unwrap();
        for file in ["v/sub/file", "outside"] {
            fs::write(at(file), "").unwrap();
            chmod(file, 0o600).unwrap();
        }
        chmod("v/sub", 0o700).unwrap();
        symlink(at("outside"), at("v/link")).unwrap();
        let id = if geteuid().is_root() {
            2000
        } else {
            getegid().as_raw()
        };
        let apply = |trust_root| FsGroup { id, trust_root }.apply(&at("v")).unwrap();

        apply(true);
        assert_eq!(
            ["v/sub", "v/sub/file", "outside"].map(mode),
            [0o2770, 0o660, 0o600]
        );
        assert_eq!(fs::metadata(at("v/sub/file")).unwrap().gid(), id);
        assert_eq!(
            fs::metadata(at("outside")).unwrap().gid(),
            getegid().as_raw()
        );
        chmod("v/sub/file", 0o600).unwrap();
        apply(true);
        assert_eq!(mode("v/sub/file"), 0o600);
        apply(false);
        assert_eq!(mode("v/sub/file"), 0o660);
    }
}
