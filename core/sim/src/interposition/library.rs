//! The hooks as a shared library, which the build script has compiled.

use std::{
    fs::File,
    io::{self, Write},
    os::fd::AsRawFd,
    sync::OnceLock,
};

#[cfg(all(test, any(target_arch = "x86_64", target_arch = "aarch64")))]
#[allow(unused, reason = "it checks itself against the libc crate")]
#[path = "../../preload/libc.rs"]
mod declarations;

pub(super) static BYTES: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/preload.so"));
/// The reason why [`BYTES`] is empty, if it is.
pub(super) static FAILURE: &str = include_str!(concat!(env!("OUT_DIR"), "/preload.failure"));

/// Opens the library. It is a file in memory, so it needs no folder that is writable and allows
/// programs, and leaves nothing behind.
pub(super) fn open() -> io::Result<File> {
    static SHARED: OnceLock<File> = OnceLock::new();
    if let Some(file) = SHARED.get() {
        return file.try_clone();
    }

    let mut file = super::output::memory_file()?;
    file.write_all(BYTES)?;
    let seals = libc::F_SEAL_GROW | libc::F_SEAL_SHRINK | libc::F_SEAL_WRITE;
    // SAFETY: The descriptor is open.
    if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_ADD_SEALS, seals) } < 0 {
        return Err(io::Error::last_os_error());
    }
    SHARED.get_or_init(|| file).try_clone()
}
