//! System calls that the standard library lacks.
#![expect(
    unsafe_code,
    reason = "a crate of safe wrappers would make this one heavy"
)]

use std::{fs::File, io, os::fd::AsRawFd};

/// Where a sandbox forbids it, the thread keeps its priority.
///
/// Its I/O stays in the best-effort class, which it would leave too. The disk's scheduler holds idle I/O back, and with it any sync that
/// needs the same block of inodes or the same commit of the file system's journal.
pub(crate) fn enter_idle_class() {
    // of ioprio_set(2)
    const WHO_PROCESS: libc::c_long = 1;
    const THIS_THREAD: libc::c_long = 0;
    const LOWEST_BEST_EFFORT: libc::c_long = 2 << 13 | 7;
    // SAFETY: the first call takes integers. `sched_param` is plain integers, and the second only reads it.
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

/// Turns `O_DIRECT` on or off, for a file that has no other status flag.
pub(crate) fn set_direct(file: &File, direct: bool) -> io::Result<()> {
    let flags = if direct { libc::O_DIRECT } else { 0 };
    // SAFETY: the descriptor is open, and the call takes integers.
    match unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, flags) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}
