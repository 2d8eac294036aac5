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

/// Returns the attributes whose name `is_wanted`. A file system without attributes has none.
///
/// # Errors
/// Returns any file system error.
pub fn list(path: &Path, is_wanted: impl Fn(&[u8]) -> bool) -> io::Result<Vec<(CString, Vec<u8>)>> {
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
    for name in names
        .split(|byte| *byte == 0)
        .filter(|n| !n.is_empty() && is_wanted(n))
    {
        let name = CString::new(name)?;
        let value = get(path, &name)?;
        all.push((name, value));
    }
    Ok(all)
}

/// Sets an attribute.
///
/// # Errors
/// Returns any file system error.
pub fn set(path: &Path, name: &CStr, value: &[u8]) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let (data, len) = (value.as_ptr().cast(), value.len());
    // SAFETY: both strings are NUL-terminated, and `data` points to `len` bytes.
    match unsafe { lsetxattr(path.as_ptr(), name.as_ptr(), data, len, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns the value of an attribute.
///
/// # Errors
/// Returns any file system error.
pub fn get(path: &Path, name: &CStr) -> io::Result<Vec<u8>> {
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
