//! A part of a volume, for one container, whatever links the volume's users put into it.
//!
//! The kernel itself resolves the path and refuses to leave the volume (`openat2` with `RESOLVE_BENEATH`); what was opened
//! is then bound to a place that no container can write to. So there is no moment at which a link could be swapped in.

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

/// Where bound parts lie in a pod's folder.
const FOLDER: &str = "parts";

/// Opens `part` of the folder `volume`; what is missing is made, as folders with the volume's mode.
///
/// # Errors
/// When the path leads out of the volume.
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
                    Err(e) => return Err(e.into()),
                }
                openat2(base.as_fd(), &walked, how)
            }
            other => other,
        }?;
    }
    Ok(at)
}

fn real_place(opened: &OwnedFd) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", opened.as_raw_fd()))
}

/// Binds a part of a volume to a place in the pod's folder of its own, and answers that. An agent that may not mount
/// answers the part's real place: its containers have no more rights than itself, so a link gains them nothing.
pub(super) fn bind(
    pod_folder: &Path,
    volume: &Path,
    part: &Path,
    container: &str,
    index: usize,
) -> io::Result<PathBuf> {
    let source = open(volume, part)?;
    let folder = pod_folder.join(FOLDER).join(container);
    fs::create_dir_all(&folder)?;
    let place = folder.join(index.to_string());
    take_away(&place)?; // that of the container's last attempt
    let kind = SFlag::from_bits_truncate(fstat(&source)?.st_mode) & SFlag::S_IFMT;
    if kind == SFlag::S_IFDIR {
        fs::create_dir(&place)?;
    } else {
        fs::File::create(&place)?;
    }
    let opened = format!("/proc/self/fd/{}", source.as_raw_fd());
    let (fs, data): (Option<&str>, Option<&str>) = (None, None);
    let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
    match mount(Some(opened.as_str()), &place, fs, flags, data) {
        Ok(()) => Ok(place),
        Err(Errno::EPERM) => real_place(&source),
        Err(e) => Err(e.into()),
    }
}

fn take_away(place: &Path) -> io::Result<()> {
    match unmount::detach(place) {
        Err(e) if e.kind() != io::ErrorKind::PermissionDenied => return Err(e),
        _ => {}
    }
    // Neither of these removes anything that is still bound, nor a folder with content.
    match fs::symlink_metadata(place) {
        Err(_) => Ok(()),
        Ok(is) if is.is_dir() => fs::remove_dir(place),
        Ok(_) => fs::remove_file(place),
    }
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
        for (part, then) in [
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
                .and_then(|at| real_place(&at))
                .ok();
            assert_eq!(got, then.map(|t| root.join(t)), "{part}");
        }
    }
}
