//! `fsGroup` for volumes that have content before the pod starts.
//!
//! Source: `pkg/volume/volume_linux.go`.

use luthier_fstree::{is_shared_with_group, share_with_group};
use std::{io, path::Path};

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
        if self.trust_root && is_shared_with_group(volume, self.id)? {
            return Ok(());
        }
        share_with_group(volume, self.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::unistd::getegid;
    use std::{
        fs,
        os::unix::fs::{MetadataExt, PermissionsExt, symlink},
    };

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
        let id = if luthier_lab::is_root() {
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
