//! Extended attributes, which nix does not wrap.
#![allow(
    unsafe_code,
    reason = "two system calls; each block has a SAFETY comment"
)]

use nix::libc::{lgetxattr, lsetxattr};
use std::{
    ffi::{CStr, CString},
    io,
    os::unix::ffi::OsStrExt,
    path::Path,
};

/// Sets an extended attribute, without following a symbolic link.
pub(crate) fn set(path: &Path, name: &CStr, value: &[u8]) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let (data, len) = (value.as_ptr().cast(), value.len());
    // SAFETY: both strings are NUL-terminated, and `data` points to `len` bytes.
    match unsafe { lsetxattr(path.as_ptr(), name.as_ptr(), data, len, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns an extended attribute of at most 256 bytes, without following a symbolic link.
pub(crate) fn get(path: &Path, name: &CStr) -> Option<Vec<u8>> {
    let path = CString::new(path.as_os_str().as_bytes()).ok()?;
    let mut value = vec![0u8; 256];
    let (data, len) = (value.as_mut_ptr().cast(), value.len());
    // SAFETY: both strings are NUL-terminated, and `data` points to `len` writable bytes.
    let got = unsafe { lgetxattr(path.as_ptr(), name.as_ptr(), data, len) };
    value.truncate(usize::try_from(got).ok()?);
    Some(value)
}
