//! Threads and futexes.

use super::{
    clocks::{duration, time_until},
    getrandom,
};
use crate::{
    ambient,
    interposition::{
        descendant,
        guest::{self, threads},
        real::{self, Routine, fail},
    },
};
use libc::{c_int, c_long, c_uint, c_void, pid_t, pthread_t, size_t, timespec};
use std::ptr;

/// std and parking_lot wait through this function, and getrandom 0.2 draws through it.
pub unsafe fn syscall(
    number: c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> c_long {
    let replaced = match number {
        libc::SYS_getrandom => Some(getrandom(a as *mut c_void, b, c as c_uint) as c_long),
        libc::SYS_futex => futex(a as *const u32, b as c_int, c as u32, d as *const timespec),
        libc::SYS_statx => Some(super::statx(a as _, b as _, c as _, d as _, e as _).into()),
        _ => None,
    };
    replaced.unwrap_or_else(|| real::syscall(number, a, b, c, d, e, f))
}

/// Waits or wakes as futex(2) does, or returns `None` to leave that to the kernel. Every bit set
/// counts as full, which at worst wakes spuriously.
unsafe fn futex(word: *const u32, op: c_int, value: u32, time: *const timespec) -> Option<c_long> {
    let clock = match op & libc::FUTEX_CLOCK_REALTIME {
        0 => libc::CLOCK_MONOTONIC,
        _ => libc::CLOCK_REALTIME,
    };
    let timeout = match op & !(libc::FUTEX_PRIVATE_FLAG | libc::FUTEX_CLOCK_REALTIME) {
        libc::FUTEX_WAKE => return wake(word, value as usize),
        libc::FUTEX_WAKE_BITSET => return wake(word, usize::MAX),
        _ if !threads::is_scheduled() => return None,
        libc::FUTEX_WAIT => time.as_ref().map(duration),
        libc::FUTEX_WAIT_BITSET => time_until(clock, time),
        _ => return None,
    };

    let waiter = threads::Waiter::at(word.addr());
    Some(if word.read_volatile() != value {
        fail(libc::EAGAIN)
    } else if waiter.wait(timeout) {
        0
    } else {
        fail(libc::ETIMEDOUT)
    })
}

/// Returns `None` if the kernel may have further waiters, which are not scheduled.
fn wake(word: *const u32, count: usize) -> Option<c_long> {
    let woken = threads::wake(word.addr(), count);
    let is_complete = woken == count || (threads::is_scheduled() && !threads::has_unscheduled());
    is_complete.then_some(woken as c_long)
}

pub unsafe fn pthread_create<T>(
    thread: *mut pthread_t,
    attributes: *const T,
    routine: Routine,
    argument: *mut c_void,
) -> c_int {
    let attributes = attributes.cast::<c_void>();
    if threads::is_scheduled() {
        return threads::create(thread, attributes, routine, argument);
    }
    threads::note_unscheduled();
    match ambient::enclosing() {
        Some(run) => descendant::create(run, thread, attributes, routine, argument),
        None => real::pthread_create(thread, attributes, routine, argument),
    }
}

pub unsafe fn pthread_join(thread: pthread_t, result: *mut *mut c_void) -> c_int {
    if threads::is_scheduled() {
        threads::wait_for_end(thread, None);
    }
    real::pthread_join(thread, result)
}

pub unsafe fn pthread_timedjoin_np(
    thread: pthread_t,
    result: *mut *mut c_void,
    until: *const timespec,
) -> c_int {
    pass_unless_scheduled!(pthread_timedjoin_np(thread, result, until));
    if !threads::wait_for_end(thread, time_until(libc::CLOCK_REALTIME, until)) {
        return libc::ETIMEDOUT;
    }
    real::pthread_join(thread, result)
}

pub unsafe fn sched_yield() -> c_int {
    pass_unless_scheduled!(sched_yield());
    threads::wait_until(&|| false, Some(std::time::Duration::ZERO));
    0
}

/// A guest has one processor, so that it starts the same threads on every machine.
pub unsafe fn sched_getaffinity<T>(process: pid_t, size: size_t, set: *mut T) -> c_int {
    if guest::ambient().is_none() || size < size_of::<libc::c_ulong>() {
        return real::sched_getaffinity(process, size, set.cast());
    }
    ptr::write_bytes(set.cast::<u8>(), 0, size);
    set.cast::<libc::c_ulong>().write(1);
    0
}
