//! Clocks, sleeps and timers.

use crate::{
    ambient::Ambient,
    interposition::{
        guest::{
            self,
            threads::{self, Outcome},
            timers::{self, Target},
            with_run,
        },
        real::{self, fail},
    },
};
use libc::{c_int, c_uint, c_void, clockid_t, itimerspec, itimerval, time_t, timespec, timeval};
use std::{mem::zeroed, ptr, time::Duration};

/// The monotonic clock of a guest at the start. Code may subtract from it. Beyond 194 days a double
/// cannot hold the nanosecond that Python's asyncio adds to find the timers that are due.
const GUEST_UPTIME: Duration = Duration::from_secs(30 * 24 * 3600);
/// C's `TIME_UTC`.
const UTC_BASE: c_int = 1;

pub unsafe fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let Some(now) = read_clock(clock) else {
        return real::clock_gettime(clock, time);
    };
    *time = to_timespec(now);
    0
}

pub unsafe fn gettimeofday(time: *mut timeval, zone: *mut c_void) -> c_int {
    let result = real::gettimeofday(time, zone);
    if let Some(time) = time.as_mut()
        && let Some(now) = read_clock(libc::CLOCK_REALTIME)
    {
        *time = to_timeval(now);
    }
    result
}

pub unsafe fn time(out: *mut time_t) -> time_t {
    let Some(now) = read_clock(libc::CLOCK_REALTIME) else {
        return real::time(out);
    };
    let seconds = now.as_secs() as time_t;
    if !out.is_null() {
        *out = seconds;
    }
    seconds
}

pub unsafe fn timespec_get(time: *mut timespec, base: c_int) -> c_int {
    if base != UTC_BASE {
        return real::timespec_get(time, base);
    }
    clock_gettime(libc::CLOCK_REALTIME, time);
    base
}

pub unsafe fn clock_nanosleep(
    clock: clockid_t,
    flags: c_int,
    time: *const timespec,
    left: *mut timespec,
) -> c_int {
    pass_unless_scheduled!(clock_nanosleep(clock, flags, time, left));
    let is_absolute = flags & libc::TIMER_ABSTIME != 0;
    let timeout = if is_absolute {
        time_until(clock, time)
    } else {
        time.as_ref().map(duration)
    };
    let Some(timeout) = timeout else {
        return real::clock_nanosleep(clock, flags, time, left);
    };

    let Some(rest) = sleep_for(timeout) else {
        return 0;
    };
    if !is_absolute && !left.is_null() {
        *left = to_timespec(rest);
    }
    libc::EINTR
}

pub unsafe fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
    pass_unless_scheduled!(nanosleep(time, left));
    match clock_nanosleep(libc::CLOCK_MONOTONIC, 0, time, left) {
        0 => 0,
        error => fail(error),
    }
}

pub unsafe fn usleep(micros: c_uint) -> c_int {
    pass_unless_scheduled!(usleep(micros));
    sleep_for(Duration::from_micros(micros.into())).map_or(0, |_| fail(libc::EINTR))
}

pub unsafe fn sleep(seconds: c_uint) -> c_uint {
    pass_unless_scheduled!(sleep(seconds));
    sleep_for(Duration::from_secs(seconds.into())).map_or(0, |rest| rest.as_secs() as c_uint)
}

pub unsafe fn alarm(seconds: c_uint) -> c_uint {
    pass_unless_scheduled!(alarm(seconds));
    let delay = (seconds > 0).then(|| Duration::from_secs(seconds.into()));
    let (rest, _) = timers::set(Target::Alarm, delay, Duration::ZERO);
    rest.as_millis().div_ceil(1000) as c_uint
}

pub unsafe fn setitimer(which: c_int, new: *const itimerval, old: *mut itimerval) -> c_int {
    if !threads::is_scheduled() || which != libc::ITIMER_REAL || new.is_null() {
        return real::setitimer(which, new, old);
    }
    let delay = Some(from_timeval(&(*new).it_value)).filter(|delay| !delay.is_zero());
    let (rest, interval) = timers::set(Target::Alarm, delay, from_timeval(&(*new).it_interval));
    if let Some(old) = old.as_mut() {
        old.it_value = to_timeval(rest);
        old.it_interval = to_timeval(interval);
    }
    0
}

pub unsafe fn timerfd_settime(
    fd: c_int,
    flags: c_int,
    new: *const itimerspec,
    old: *mut itimerspec,
) -> c_int {
    pass_unless_scheduled!(timerfd_settime(fd, flags, new, old));
    // This checks the descriptor, and discards expirations that were not read.
    if real::timerfd_settime(fd, flags, &zeroed(), ptr::null_mut()) < 0 {
        return -1;
    }

    let value = &(*new).it_value;
    let delay = if duration(value).is_zero() {
        None
    } else if flags & libc::TIMER_ABSTIME == 0 {
        Some(duration(value))
    } else {
        time_until(clock_of_timer(fd).unwrap_or(libc::CLOCK_MONOTONIC), value)
    };
    let (rest, interval) = timers::set(Target::File(fd), delay, duration(&(*new).it_interval));
    if let Some(old) = old.as_mut() {
        old.it_value = to_timespec(rest);
        old.it_interval = to_timespec(interval);
    }
    0
}

fn clock_of_timer(fd: c_int) -> Option<clockid_t> {
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{fd}")).ok()?;
    info.split_once("clockid:")?
        .1
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}

/// Sleeps, and returns the rest of `time` if a signal ends that early.
fn sleep_for(time: Duration) -> Option<Duration> {
    let end = guest::now().saturating_add(time);
    let outcome = threads::wait_until(&|| false, Some(time));
    (outcome != Outcome::TimedOut).then(|| end.saturating_sub(guest::now()))
}

fn read_clock(clock: clockid_t) -> Option<Duration> {
    if let Some(run) = guest::ambient() {
        run.count_read();
    }
    now(clock)
}

fn now(clock: clockid_t) -> Option<Duration> {
    with_run(|run| Some(clock_start(run, clock)? + run.elapsed()))?
}

/// Returns what `clock` showed at the start of the run, or `None` for a clock of processor time.
fn clock_start(run: &Ambient, clock: clockid_t) -> Option<Duration> {
    match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE | libc::CLOCK_TAI => {
            Some(run.wall_start)
        }
        libc::CLOCK_MONOTONIC
        | libc::CLOCK_MONOTONIC_COARSE
        | libc::CLOCK_MONOTONIC_RAW
        | libc::CLOCK_BOOTTIME => Some(run.monotonic_start(uptime)),
        _ => None,
    }
}

/// In a simulation, an `Instant` from before the run must not lie in the future.
fn uptime() -> Duration {
    if guest::ambient().is_some() {
        return GUEST_UPTIME;
    }
    // SAFETY: Zeros are a valid time, and the pointer is to a local.
    unsafe {
        let mut time = std::mem::zeroed();
        real::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut time);
        duration(&time)
    }
}

/// Returns the time until `clock` shows `time`, or `None` for a null pointer.
pub(super) unsafe fn time_until(clock: clockid_t, time: *const timespec) -> Option<Duration> {
    Some(duration(time.as_ref()?).saturating_sub(now(clock)?))
}

pub(super) fn duration(time: &timespec) -> Duration {
    let seconds = Duration::from_secs(time.tv_sec.max(0) as u64);
    seconds.saturating_add(Duration::from_nanos(time.tv_nsec.max(0) as u64))
}

pub(super) fn from_timeval(time: &timeval) -> Duration {
    let seconds = Duration::from_secs(time.tv_sec.max(0) as u64);
    seconds.saturating_add(Duration::from_micros(time.tv_usec.max(0) as u64))
}

pub(super) fn to_timeval(time: Duration) -> timeval {
    timeval {
        tv_sec: time.as_secs() as _,
        tv_usec: time.subsec_micros() as _,
    }
}

pub(super) fn to_timespec(time: Duration) -> timespec {
    // SAFETY: Zeros are a valid time. Some processors have private padding.
    let mut converted: timespec = unsafe { zeroed() };
    converted.tv_sec = time.as_secs() as _;
    converted.tv_nsec = time.subsec_nanos() as _;
    converted
}
