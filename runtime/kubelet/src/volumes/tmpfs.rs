//! Memory-backed volumes: tmpfs and hugetlbfs.
//!
//! Source: `pkg/volume/emptydir/empty_dir.go`.

#[cfg(not(target_os = "linux"))]
use super::without_linux::mount_new;
#[cfg(target_os = "linux")]
use nix::{
    errno::Errno,
    mount::{MsFlags, mount},
};
use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::Path,
};

/// The mode of the directory below a tmpfs. It distinguishes a mount point whose tmpfs is gone,
/// after a reboot, from a volume on disk that containers may be using.
const MOUNT_POINT_MODE: u32 = 0o500;

/// The attributes of a new tmpfs.
#[derive(Copy, Clone, Debug)]
pub(super) struct Tmpfs {
    pub(super) mode: u32,
    pub(super) group: Option<u32>,
    /// The size. `None` selects the kernel's default, half of the memory.
    pub(super) size_bytes: Option<u64>,
}

impl Tmpfs {
    /// Mounts it at `at` unless a volume is there already. Returns false if the volume is on disk,
    /// or has to be because this process may not mount.
    pub(super) fn ensure(self, at: &Path) -> io::Result<bool> {
        self.mount(at, "tmpfs", "")
    }

    /// Does the same with a hugetlbfs.
    pub(super) fn ensure_huge(self, at: &Path, page_bytes: u64) -> io::Result<bool> {
        self.mount(at, "hugetlbfs", &format!(",pagesize={page_bytes}"))
    }

    fn mount(self, at: &Path, kind: &str, more_options: &str) -> io::Result<bool> {
        match fs::symlink_metadata(at) {
            Ok(found) => {
                if found.dev() != fs::metadata(at.parent().unwrap_or(at))?.dev() {
                    return Ok(true);
                }
                let is_unused =
                    found.mode() & 0o777 == MOUNT_POINT_MODE && fs::read_dir(at)?.next().is_none();
                if !is_unused {
                    return Ok(false);
                }
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                fs::DirBuilder::new().mode(MOUNT_POINT_MODE).create(at)?;
            }
            Err(e) => return Err(e),
        }
        let mut options = format!("mode={:o}{more_options}", self.mode);
        options.extend(self.group.map(|group| format!(",gid={group}")));
        options.extend(self.size_bytes.map(|size| format!(",size={size}")));
        mount_new(at, kind, &options)
    }
}

/// Mounts a new file system. If this process may not, removes the mount point and returns false.
#[cfg(target_os = "linux")]
fn mount_new(at: &Path, kind: &str, options: &str) -> io::Result<bool> {
    let (name, flags) = (Some(kind), MsFlags::empty());
    match mount(name, at, name, flags, Some(options)) {
        Ok(()) => Ok(true),
        Err(Errno::EPERM | Errno::EACCES) => fs::remove_dir(at).map(|()| false),
        Err(e) => Err(io::Error::other(format!(
            "cannot mount a {kind} with {options}: {e}"
        ))),
    }
}
