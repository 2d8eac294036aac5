//! The functions on a system other than Linux, for the crates that also run without containers.

use crate::{
    amount::Usage,
    event::{Event, Next},
};
use std::{fs, io, path::Path};

/// Fails, because it needs Linux.
pub fn walk(root: &Path, _: impl FnMut(Event<'_>) -> io::Result<Next>) -> io::Result<()> {
    needs_linux("walking", root)
}

/// Fails, because it needs Linux.
pub fn copy(from: &Path, _to: &Path) -> io::Result<u64> {
    needs_linux("copying", from)
}

/// Fails, because it needs Linux.
pub fn usage(root: &Path, _limit_bytes: u64) -> io::Result<Usage> {
    needs_linux("measuring", root)
}

/// Fails, because it needs Linux.
pub fn is_mount_point(path: &Path) -> io::Result<bool> {
    needs_linux("looking for a mount on", path)
}

/// Fails, because it needs Linux.
pub fn share_with_group(root: &Path, _group: u32) -> io::Result<()> {
    needs_linux("changing the group of", root)
}

/// Fails, because it needs Linux.
pub fn is_shared_with_group(root: &Path, _group: u32) -> io::Result<bool> {
    needs_linux("checking the group of", root)
}

/// Fails, because it needs Linux.
pub fn walk_across_mounts(
    root: &Path,
    _: impl FnMut(Event<'_>) -> io::Result<Next>,
) -> io::Result<()> {
    needs_linux("walking", root)
}

/// Fails, because it needs Linux.
pub fn copy_data(
    _from: fs::File,
    _size: u64,
    _to: fs::File,
    _: impl FnMut(u64) -> io::Result<()>,
) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Extended attributes.
pub mod attributes {
    use std::{
        ffi::{CStr, CString},
        io,
        path::Path,
    };

    /// Fails, because it needs Linux.
    pub fn list(path: &Path, _: impl Fn(&[u8]) -> bool) -> io::Result<Vec<(CString, Vec<u8>)>> {
        super::needs_linux("reading the attributes of", path)
    }

    /// Fails, because it needs Linux.
    pub fn set(path: &Path, _name: &CStr, _value: &[u8]) -> io::Result<()> {
        super::needs_linux("setting an attribute of", path)
    }
}

fn needs_linux<T>(action: &str, path: &Path) -> io::Result<T> {
    let why = format!("{action} {} needs Linux", path.display());
    Err(io::Error::new(io::ErrorKind::Unsupported, why))
}
