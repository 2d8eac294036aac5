//! System calls that the standard library lacks.
#![expect(
    unsafe_code,
    reason = "a crate of safe wrappers would make this one heavy"
)]

use std::{fs::File, io, os::fd::AsRawFd};

/// Moves the current thread to `SCHED_IDLE`. Has no effect if a sandbox forbids the calls.
///
/// The thread's I/O is explicitly kept in the best-effort class. The I/O scheduler delays
/// idle-class I/O, and with it every sync that needs the same inode block or journal commit.
pub(crate) fn enter_idle_class() {
    // Constants from ioprio_set(2).
    const WHO_PROCESS: libc::c_long = 1;
    const THIS_THREAD: libc::c_long = 0;
    const LOWEST_BEST_EFFORT: libc::c_long = 2 << 13 | 7;
    // SAFETY: the first call takes integers. `sched_param` is plain integers, and the second only
    // reads it.
    unsafe {
        libc::syscall(
            libc::SYS_ioprio_set,
            WHO_PROCESS,
            THIS_THREAD,
            LOWEST_BEST_EFFORT,
        );
        libc::pthread_setschedparam(libc::pthread_self(), libc::SCHED_IDLE, &std::mem::zeroed());
    }
}

/// Sets or clears `O_DIRECT`. The file must have no other status flags.
pub(crate) fn set_direct(file: &File, direct: bool) -> io::Result<()> {
    let flags = if direct { libc::O_DIRECT } else { 0 };
    // SAFETY: the descriptor is open, and the call takes integers.
    match unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, flags) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}
