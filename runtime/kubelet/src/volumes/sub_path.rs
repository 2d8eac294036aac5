//! `subPath` mounts that are safe against symlinks which containers create in the volume.
//!
//! The kernel resolves the path and refuses to leave the volume (`openat2` with `RESOLVE_BENEATH`).
//! The opened file is then bind-mounted at a path that no container can write to, so a symlink can
//! never be swapped in.
//!
//! Source: `pkg/volume/util/subpath/subpath_linux.go`.

use super::unmount;
use nix::{
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, openat, openat2},
    mount::{MsFlags, mount},
    sys::stat::{Mode, SFlag, fchmod, fstat, mkdirat},
};
use std::{
    fs, io,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    path::{Path, PathBuf},
};

/// Opens the subPath `part` of `volume`. Missing components are created as directories with the
/// volume's mode.
///
/// # Errors
/// The path leads out of the volume.
fn open(volume: &Path, part: &Path) -> io::Result<OwnedFd> {
    // Opening a FIFO or a device to read it could block.
    let root = nix::fcntl::open(volume, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let mode = Mode::from_bits_truncate(fstat(&root)?.st_mode);
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let mut at = root;
    let base = at.try_clone()?;
    let mut walked = PathBuf::new();
    for name in part {
        walked.push(name);
        at = match openat2(base.as_fd(), &walked, how) {
            Err(Errno::ENOENT) => {
                match mkdirat(at.as_fd(), name, mode) {
                    Ok(()) => {
                        // mkdir applies the umask and drops the setgid bit.
                        let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                        fchmod(openat(at.as_fd(), name, flags, Mode::empty())?, mode)?;
                    }
                    Err(Errno::EEXIST) => {}
                    Err(Errno::EROFS) => {
                        let why = "it does not exist, and the volume is read-only";
                        return Err(io::Error::new(io::ErrorKind::NotFound, why));
                    }
                    Err(e) => return Err(e.into()),
                }
                openat2(base.as_fd(), &walked, how)
            }
            other => other,
        }
        .map_err(explain)?;
    }
    Ok(at)
}

/// `RESOLVE_BENEATH` refuses with `EXDEV`, whose text is "Invalid cross-device link".
fn explain(error: Errno) -> io::Error {
    match error {
        Errno::EXDEV => io::Error::new(io::ErrorKind::InvalidInput, "it leads out of the volume"),
        other => other.into(),
    }
}

fn resolved_path(opened: &OwnedFd) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", opened.as_raw_fd()))
}

/// Bind-mounts a subPath at `directory/index`, and returns the mount point.
///
/// An agent without the right to mount returns the resolved path instead. Its containers have no
/// more privileges than it has, so a symlink gains them nothing.
pub(super) fn bind(
    directory: &Path,
    volume: &Path,
    part: &Path,
    index: usize,
) -> io::Result<PathBuf> {
    let source = open(volume, part)?;
    fs::create_dir_all(directory)?;
    let mount_point = directory.join(index.to_string());
    remove_mount_point(&mount_point)?; // left by the container's previous attempt
    let kind = SFlag::from_bits_truncate(fstat(&source)?.st_mode) & SFlag::S_IFMT;
    if kind == SFlag::S_IFDIR {
        fs::create_dir(&mount_point)?;
    } else {
        fs::File::create(&mount_point)?;
    }
    let opened = format!("/proc/self/fd/{}", source.as_raw_fd());
    let (fs, data): (Option<&str>, Option<&str>) = (None, None);
    let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
    match mount(Some(opened.as_str()), &mount_point, fs, flags, data) {
        Ok(()) => Ok(mount_point),
        Err(Errno::EPERM) => resolved_path(&source),
        Err(e) => Err(e.into()),
    }
}

fn remove_mount_point(mount_point: &Path) -> io::Result<()> {
    match unmount::detach(mount_point) {
        Err(e) if e.kind() != io::ErrorKind::PermissionDenied => return Err(e),
        _ => {}
    }
    // It fails on a path that is still mounted. Any other content came with a copy of the root
    // directory, and duplicates the volume's files.
    luthier_fstree::remove(mount_point)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn no_link_leads_out_of_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("v");
        fs::create_dir_all(volume.join("in/side")).unwrap();
        fs::write(dir.path().join("secret"), "").unwrap();
        symlink("/etc", volume.join("absolute")).unwrap();
        symlink("../secret", volume.join("climbing")).unwrap();
        symlink("in", volume.join("inner")).unwrap();
        let root = fs::canonicalize(&volume).unwrap();
        for (part, expected) in [
            ("in/side", Some("in/side")),
            ("inner/side", Some("in/side")),
            ("new/deep", Some("new/deep")),
            ("absolute", None),
            ("absolute/passwd", None),
            ("climbing", None),
            ("../secret", None),
            ("in/../../secret", None),
        ] {
            let got = open(&volume, Path::new(part))
                .and_then(|at| resolved_path(&at))
                .map_err(|e| e.to_string());
            let expected = expected.map(|target| root.join(target));
            let refusal = "it leads out of the volume".to_owned();
            assert_eq!(got, expected.ok_or(refusal), "{part}");
        }
    }
}
