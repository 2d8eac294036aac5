//! The environment of a guest, which neither it nor its subprocesses should find changed.
//!
//! This uses `environ` itself, since bash has a `getenv` and an `unsetenv` of its own.

use crate::interposition::{
    protocol::{PRELOAD_VARIABLE, START_VARIABLE},
    real::Text,
};
use std::{ffi::CStr, ptr, slice};

unsafe extern "C" {
    static mut environ: *const Text;
}

pub(in crate::interposition) fn current() -> *const Text {
    // SAFETY: Whoever changes the environment must exclude its readers.
    unsafe { environ }
}

/// Returns the value of a variable.
///
/// # Safety
/// The variable must not change while the value is in use.
pub(super) unsafe fn get(name: &str) -> Option<&'static [u8]> {
    // SAFETY: The environment is a list of C strings.
    unsafe {
        entries(current())
            .iter()
            .find_map(|entry| value(*entry, name))
    }
}

/// Removes what the simulation has added.
///
/// # Safety
/// No other thread may use the environment.
pub(super) unsafe fn hide_own(is_preloaded: bool) {
    let mut kept = vec![];
    // SAFETY: The environment is a list of C strings, and the new one is never freed.
    unsafe {
        for &entry in entries(current()) {
            if is_preloaded && let Some(libraries) = value(entry, PRELOAD_VARIABLE) {
                if let Some(end) = libraries.iter().position(|byte| *byte == b':') {
                    kept.push(
                        new_entry(PRELOAD_VARIABLE, &libraries[end + 1..])
                            .leak()
                            .as_ptr()
                            .cast(),
                    );
                }
            } else if !CStr::from_ptr(entry)
                .to_bytes()
                .starts_with(START_VARIABLE.as_bytes())
            {
                kept.push(entry);
            }
        }
        kept.push(ptr::null());
        environ = kept.leak().as_mut_ptr();
    }
}

pub(super) fn new_entry(name: &str, value: &[u8]) -> Vec<u8> {
    [name.as_bytes(), b"=", value, b"\0"].concat()
}

/// # Safety
/// `list` must be null, or end with a null pointer.
pub(super) unsafe fn entries<'a>(list: *const Text) -> &'a [Text] {
    if list.is_null() {
        return &[];
    }
    // SAFETY: No read passes the end.
    unsafe {
        let count = (0..)
            .take_while(|index| !list.add(*index).read().is_null())
            .count();
        slice::from_raw_parts(list, count)
    }
}

/// # Safety
/// `entry` must be a C string.
pub(super) unsafe fn value<'a>(entry: Text, name: &str) -> Option<&'a [u8]> {
    // SAFETY: See above.
    let entry = unsafe { CStr::from_ptr(entry) }.to_bytes();
    entry.strip_prefix(name.as_bytes())?.strip_prefix(b"=")
}
