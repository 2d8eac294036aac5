//! Extended attributes, which nix does not wrap. No symbolic link is followed.
#![allow(
    unsafe_code,
    reason = "three system calls; each block has a SAFETY comment"
)]

use nix::libc::{lgetxattr, llistxattr, lsetxattr};
use std::{
    ffi::{CStr, CString},
    io::{self, ErrorKind},
    os::unix::ffi::OsStrExt,
    path::Path,
};

/// The attributes outside `user.` that belong to an image's files: capabilities and ACLs.
const SYSTEM_NAMES: [&[u8]; 3] = [
    b"security.capability",
    b"system.posix_acl_access",
    b"system.posix_acl_default",
];

/// Returns whether an image may set an attribute. Others steer overlayfs or the node's security
/// modules.
pub(crate) fn is_of_image(name: &[u8]) -> bool {
    name.starts_with(b"user.") && !name.starts_with(b"user.overlay.")
        || SYSTEM_NAMES.contains(&name)
}

/// Returns the names and values of a file's attributes that an image may set.
pub(crate) fn of_image(path: &Path) -> io::Result<Vec<(CString, Vec<u8>)>> {
    let file = CString::new(path.as_os_str().as_bytes())?;
    let names = read(|buffer| {
        // SAFETY: the string is NUL-terminated, and the buffer is writable for its length.
        unsafe { llistxattr(file.as_ptr(), buffer.as_mut_ptr().cast(), buffer.len()) }
    });
    let names = match names {
        Err(e) if e.kind() == ErrorKind::Unsupported => Vec::new(),
        other => other?,
    };

    let mut all = Vec::new();
    for name in names.split(|byte| *byte == 0).filter(|n| is_of_image(n)) {
        let name = CString::new(name)?;
        let value = get(path, &name)?;
        all.push((name, value));
    }
    Ok(all)
}

/// Copies the attributes that an image may set.
pub(crate) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    (of_image(from)?.iter()).try_for_each(|(name, value)| set(to, name, value))
}

pub(crate) fn set(path: &Path, name: &CStr, value: &[u8]) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let (data, len) = (value.as_ptr().cast(), value.len());
    // SAFETY: both strings are NUL-terminated, and `data` points to `len` bytes.
    match unsafe { lsetxattr(path.as_ptr(), name.as_ptr(), data, len, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

pub(crate) fn get(path: &Path, name: &CStr) -> io::Result<Vec<u8>> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    read(|buffer| {
        let (data, len) = (buffer.as_mut_ptr().cast(), buffer.len());
        // SAFETY: both strings are NUL-terminated, and `data` points to `len` writable bytes.
        unsafe { lgetxattr(path.as_ptr(), name.as_ptr(), data, len) }
    })
}

/// Makes a call once without a buffer, which returns the size, and then with one.
fn read(call: impl Fn(&mut [u8]) -> isize) -> io::Result<Vec<u8>> {
    let length = |result: isize| usize::try_from(result).map_err(|_| io::Error::last_os_error());
    let mut buffer = vec![0; length(call(&mut []))?];
    if !buffer.is_empty() {
        let filled = length(call(&mut buffer))?;
        buffer.truncate(filled);
    }
    Ok(buffer)
}
