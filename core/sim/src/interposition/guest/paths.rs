//! The mounts of a guest on a system that gives it no mount namespace.

use super::GUEST;
use crate::interposition::{protocol::MOUNT_SEPARATOR, real::Text};
use std::ffi::CStr;

/// Calls `call` with the path on the machine for which `path` stands.
///
/// # Safety
/// `path` must be null or a C string.
pub(in crate::interposition) unsafe fn with_real_path<T>(
    path: Text,
    call: &dyn Fn(Text) -> T,
) -> T {
    let mounts = GUEST.get().map_or(&[][..], |guest| guest.mounts);
    if mounts.is_empty() || path.is_null() {
        return call(path);
    }
    // SAFETY: See above.
    match translate(mounts, unsafe { CStr::from_ptr(path) }.to_bytes_with_nul()) {
        Some(real) => call(real.as_ptr().cast()),
        None => call(path),
    }
}

fn translate(mounts: &[u8], path: &[u8]) -> Option<Vec<u8>> {
    let mut fields = mounts.split(|byte| *byte == MOUNT_SEPARATOR);
    loop {
        let seen = fields.next()?;
        let real = fields.next()?;
        if let Some(rest @ [b'/' | 0, ..]) = path.strip_prefix(seen) {
            return Some([real, rest].concat());
        }
    }
}
