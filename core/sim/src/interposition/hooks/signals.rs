//! Waits for signals.

use super::clocks::duration;
use crate::interposition::{
    guest::{
        MAX_STANDARD_SIGNAL,
        threads::{self, Outcome},
    },
    real::{self, fail},
};
use libc::{c_int, siginfo_t, sigset_t, timespec};
use std::{mem::zeroed, ptr};

pub unsafe fn pause() -> c_int {
    pass_unless_scheduled!(pause());
    threads::wait_until(&|| false, None);
    fail(libc::EINTR)
}

pub unsafe fn sigsuspend(mask: *const sigset_t) -> c_int {
    pass_unless_scheduled!(sigsuspend(mask));
    super::ppoll(ptr::null_mut(), 0, ptr::null(), mask);
    fail(libc::EINTR)
}

pub unsafe fn sigwait(set: *const sigset_t, signal: *mut c_int) -> c_int {
    pass_unless_scheduled!(sigwait(set, signal));
    while threads::wait_until(&|| is_any_pending(set, true), None) != Outcome::Over {}
    real::sigwait(set, signal)
}

pub unsafe fn sigwaitinfo(set: *const sigset_t, info: *mut siginfo_t) -> c_int {
    sigtimedwait(set, info, ptr::null())
}

pub unsafe fn sigtimedwait(
    set: *const sigset_t,
    info: *mut siginfo_t,
    time: *const timespec,
) -> c_int {
    pass_unless_scheduled!(sigtimedwait(set, info, time));
    match threads::wait_until(&|| is_any_pending(set, true), time.as_ref().map(duration)) {
        Outcome::Interrupted { .. } => fail(libc::EINTR),
        _ => real::sigtimedwait(set, info, &zeroed()),
    }
}

/// Returns whether a blocked signal is pending that is in `set`, or that is outside it.
pub(super) unsafe fn is_any_pending(set: *const sigset_t, is_inside: bool) -> bool {
    let mut pending = zeroed();
    libc::sigpending(&raw mut pending);
    (1..=MAX_STANDARD_SIGNAL).any(|signal| {
        libc::sigismember(&raw const pending, signal) == 1
            && (libc::sigismember(set, signal) == 1) == is_inside
    })
}
