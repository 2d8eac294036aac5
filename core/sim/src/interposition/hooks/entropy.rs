//! Random numbers.

use crate::{
    ambient::Ambient,
    interposition::{guest::with_run, real},
};
use libc::{c_int, c_uint, c_void, size_t, ssize_t};
use std::ptr;

/// getentropy(3) rejects a longer request.
const MAX_ENTROPY_BYTES: size_t = 256;

pub unsafe fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    // An empty request, which only probes for support, is not a draw.
    let Some(mut rng) = (length > 0).then(|| with_run(Ambient::draw)).flatten() else {
        return real::getrandom(buffer, length, flags);
    };
    for offset in (0..length).step_by(8) {
        let bytes = rng.next_u64().to_le_bytes();
        let count = bytes.len().min(length - offset);
        ptr::copy_nonoverlapping(bytes.as_ptr(), buffer.cast::<u8>().add(offset), count);
    }
    length as ssize_t
}

pub unsafe fn getentropy(buffer: *mut c_void, length: size_t) -> c_int {
    if length > MAX_ENTROPY_BYTES || with_run(|_| ()).is_none() {
        return real::getentropy(buffer, length);
    }
    getrandom(buffer, length, 0);
    0
}
