//! The clock that all processes of a machine share.

use std::time::Duration;

/// Returns the time since the machine's boot, including any for which it was suspended.
#[cfg(any(target_os = "linux", target_os = "macos"))]
#[expect(
    unsafe_code,
    reason = "an `Instant` cannot be passed to another process"
)]
pub fn uptime() -> Option<Duration> {
    #[cfg(target_os = "linux")]
    const CLOCK: libc::clockid_t = libc::CLOCK_BOOTTIME;
    #[cfg(target_os = "macos")]
    const CLOCK: libc::clockid_t = libc::CLOCK_MONOTONIC;

    let mut time = std::mem::MaybeUninit::<libc::timespec>::uninit();
    // SAFETY: the call writes only to `time`, and fills it if it succeeds.
    let time = unsafe {
        if libc::clock_gettime(CLOCK, time.as_mut_ptr()) != 0 {
            return None;
        }
        time.assume_init()
    };
    let seconds = time.tv_sec.try_into().ok()?;
    Some(Duration::new(seconds, time.tv_nsec.try_into().ok()?))
}

/// Returns `None`, because no such clock is known on this system.
#[cfg(not(any(target_os = "linux", target_os = "macos")))]
pub fn uptime() -> Option<Duration> {
    None
}
