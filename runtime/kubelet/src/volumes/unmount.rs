//! Removal of the mounts below a directory.

#[cfg(not(target_os = "linux"))]
use super::without_linux::detach;
use crate::error::{Error, ErrorKind, Result};
#[cfg(target_os = "linux")]
use nix::{
    errno::Errno,
    mount::{MntFlags, MsFlags, mount, umount2},
};
use std::{
    ffi::OsString,
    fs, io,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

/// The maximum number of stacked mounts that are removed from one path.
const MAX_STACKED_MOUNTS: usize = 16;

/// Unmounts every volume and subPath below a kubelet's [root directory](crate::Builder::root_dir).
///
/// Call it when the agent and its containers have stopped, and before deleting the directory, whose
/// removal would otherwise reach into the volumes. The content of memory volumes is lost; files on
/// disk stay. It blocks, is idempotent, and succeeds if the directory does not exist.
///
/// # Errors
/// [`ErrorKind::Disk`] if something is still mounted, with its path.
pub fn unmount_volumes(root_dir: &Path) -> Result<()> {
    below(&root_dir.join("pods")).map_err(|e| {
        let subject = root_dir.display().to_string();
        Error::new(ErrorKind::Disk, "unmount the volumes in", subject).with_source(e)
    })
}

/// Unmounts everything strictly below `directory`.
pub(super) fn below(directory: &Path) -> io::Result<()> {
    let directory = match fs::canonicalize(directory) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    for _ in 0..=MAX_STACKED_MOUNTS {
        let points = outermost(&fs::read("/proc/self/mountinfo")?, &directory);
        if points.is_empty() {
            return Ok(());
        }
        for point in points {
            detach(&point).map_err(|e| {
                io::Error::new(e.kind(), format!("cannot unmount {}: {e}", point.display()))
            })?;
        }
    }
    let directory = directory.display();
    Err(io::Error::other(format!("mounts remain below {directory}")))
}

/// Detaches the mount at `point` with its submounts. Does nothing if there is none.
#[cfg(target_os = "linux")]
pub(super) fn detach(point: &Path) -> io::Result<()> {
    // A recursive bind shares its submounts with their originals, which would be unmounted too.
    let none: Option<&str> = None;
    let flags = MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW;
    let detached = mount(none, point, none, MsFlags::MS_SLAVE | MsFlags::MS_REC, none)
        .and_then(|()| umount2(point, flags));
    match detached {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

/// Returns the mount points below `directory` that are not inside another of them.
fn outermost(mountinfo: &[u8], directory: &Path) -> Vec<PathBuf> {
    let mut points: Vec<PathBuf> = mountinfo
        .split(|byte| *byte == b'\n')
        .filter_map(|line| line.split(|byte| *byte == b' ').nth(4))
        .filter(|field| {
            field.starts_with(directory.as_os_str().as_encoded_bytes()) || field.contains(&b'\\')
        })
        .map(unescape)
        .filter(|point| point.starts_with(directory) && point != directory)
        .collect();
    points.sort();
    points.dedup_by(|inner, outer| inner.starts_with(outer));
    points
}

/// Decodes the octal escapes of mountinfo, such as `\040` for a space.
pub(super) fn unescape(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::with_capacity(field.len());
    while let Some((&first, rest)) = field.split_first() {
        let digits = rest.get(..3).filter(|_| first == b'\\');
        let escaped = digits.and_then(|d| u8::from_str_radix(str::from_utf8(d).ok()?, 8).ok());
        bytes.push(escaped.unwrap_or(first));
        field = if escaped.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_outermost_mounts_strictly_below_the_directory_are_listed() {
        let points = [
            "/",
            "/a\\040b",
            "/a\\040b/x/y",
            "/a\\040b/x-2",
            "/a\\040b/x",
            "/a\\040bc/z",
        ];
        let lines = points.map(|point| format!("1 2 0:3 / {point} rw - tmpfs tmpfs rw\n"));
        assert_eq!(
            outermost(lines.concat().as_bytes(), Path::new("/a b")),
            [Path::new("/a b/x"), Path::new("/a b/x-2")]
        );
    }
}
