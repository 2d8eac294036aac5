//! Safe wrappers for the system calls that nix does not wrap.
#![allow(
    unsafe_code,
    reason = "three system calls; each block has a SAFETY comment"
)]

use nix::{NixPath, errno::Errno, libc};
use std::{
    ffi::CStr,
    fs::File,
    io,
    os::fd::{AsRawFd, FromRawFd},
    path::Path,
};

/// The request of ioctl_nsfs(2).
const NS_GET_PARENT: u32 = 0xb702;
const CAPABILITIES: &CStr = c"security.capability";
/// The size of the attribute's largest version.
const MAX_CAPABILITIES_BYTES: usize = 24;

/// Opens the parent of a user namespace. It fails for one that is outside the caller's own.
pub(crate) fn parent_namespace(namespace: &File) -> io::Result<File> {
    // SAFETY: it takes no argument and touches no memory.
    let parent = unsafe { libc::ioctl(namespace.as_raw_fd(), NS_GET_PARENT as _) };
    let parent = Errno::result(parent)?;
    // SAFETY: the kernel just created this descriptor, so it has no other owner.
    Ok(unsafe { File::from_raw_fd(parent) })
}

/// Returns the capabilities of a file as the kernel encodes them, or nothing. It follows no link.
pub(crate) fn file_capabilities(path: &Path) -> io::Result<Vec<u8>> {
    let mut value = [0_u8; MAX_CAPABILITIES_BYTES];
    let (data, room) = (value.as_mut_ptr().cast(), value.len());
    // SAFETY: both strings are NUL-terminated, and `data` points to `room` writable bytes.
    let length = path.with_nix_path(|path| unsafe {
        libc::lgetxattr(path.as_ptr(), CAPABILITIES.as_ptr(), data, room)
    })?;
    match Errno::result(length) {
        Ok(length) => Ok(value[..length.unsigned_abs()].to_vec()),
        // The last is for those of another namespace's root.
        Err(Errno::ENODATA | Errno::EOPNOTSUPP | Errno::EOVERFLOW) => Ok(Vec::new()),
        Err(errno) => Err(errno.into()),
    }
}

/// Sets the capabilities of a file. It follows no link.
pub(crate) fn set_file_capabilities(path: &Path, value: &[u8]) -> io::Result<()> {
    let (data, length) = (value.as_ptr().cast(), value.len());
    // SAFETY: both strings are NUL-terminated, and `data` points to `length` bytes.
    let done = path.with_nix_path(|path| unsafe {
        libc::lsetxattr(path.as_ptr(), CAPABILITIES.as_ptr(), data, length, 0)
    })?;
    Ok(Errno::result(done).map(drop)?)
}
