//! The mounts of a guest on a system that gives it no mount namespace.

use super::GUEST;
use crate::interposition::{
    protocol::{MOUNT_SEPARATOR, READ_ONLY},
    real::Text,
};
use std::ffi::CStr;

/// Calls `call` with the path on the machine for which `path` stands.
///
/// # Safety
/// `path` must be null or a C string.
pub(in crate::interposition) unsafe fn with_real_path<T>(
    path: Text,
    call: &dyn Fn(Text) -> T,
) -> T {
    // SAFETY: See above.
    match unsafe { translate(path) } {
        Some((real, _)) => call(real.as_ptr().cast()),
        None => call(path),
    }
}

/// Returns whether `path` lies in a read-only mount.
///
/// # Safety
/// `path` must be null or a C string.
pub(in crate::interposition) unsafe fn is_read_only(path: Text) -> bool {
    // SAFETY: See above.
    unsafe { translate(path) }.is_some_and(|(_, is_read_only)| is_read_only)
}

/// Returns the real path for one in a mount, and whether that mount is read-only.
unsafe fn translate(path: Text) -> Option<(Vec<u8>, bool)> {
    let mounts = GUEST.get()?.mounts;
    if mounts.is_empty() || path.is_null() {
        return None;
    }

    // SAFETY: The callers require a C string.
    let path = unsafe { CStr::from_ptr(path) }.to_bytes_with_nul();
    let mut fields = mounts.split(|byte| *byte == MOUNT_SEPARATOR);
    loop {
        let seen = fields.next()?;
        let real = fields.next()?;
        let is_read_only = fields.next()? == READ_ONLY;
        if let Some(rest @ [b'/' | 0, ..]) = path.strip_prefix(seen) {
            return Some(([real, rest].concat(), is_read_only));
        }
    }
}
