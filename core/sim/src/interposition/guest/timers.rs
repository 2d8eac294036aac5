//! The timers that a guest would otherwise leave to the kernel.

use super::now;
use crate::interposition::real;
use libc::c_int;
use std::{
    mem::zeroed,
    ptr,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// Only the thread that has the turn locks it.
static TIMERS: Mutex<Vec<Timer>> = Mutex::new(Vec::new());

/// The receiver of a timer's expirations.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::interposition) enum Target {
    /// The handler of SIGALRM.
    Alarm,
    /// A timerfd.
    File(c_int),
}

struct Timer {
    target: Target,
    deadline: Duration,
    /// Zero for a timer that expires once.
    interval: Duration,
}

/// Starts a timer, or stops it without a delay. Returns its earlier remaining time and interval.
pub(in crate::interposition) fn set(
    target: Target,
    delay: Option<Duration>,
    interval: Duration,
) -> (Duration, Duration) {
    let mut timers = timers();
    let index = timers.iter().position(|timer| timer.target == target);
    let earlier = index.map(|index| timers.remove(index));
    if let Some(deadline) = delay.and_then(|delay| now().checked_add(delay)) {
        timers.push(Timer {
            target,
            deadline,
            interval,
        });
    }
    earlier
        .map(|timer| (timer.deadline.saturating_sub(now()), timer.interval))
        .unwrap_or_default()
}

pub(super) fn next_deadline() -> Option<Duration> {
    timers().iter().map(|timer| timer.deadline).min()
}

/// Makes the files of due timers readable, and returns whether the alarm is due.
pub(super) fn expire() -> bool {
    let mut is_alarm_due = false;
    timers().retain_mut(|timer| {
        if timer.deadline > now() {
            return true;
        }
        match timer.target {
            Target::Alarm => is_alarm_due = true,
            Target::File(fd) if make_readable(fd) => {}
            Target::File(_) => return false,
        }
        timer.deadline = timer.deadline.saturating_add(timer.interval);
        !timer.interval.is_zero()
    });
    is_alarm_due
}

/// Returns false if the program has closed the timer.
fn make_readable(fd: c_int) -> bool {
    // SAFETY: Zeros are a valid setting, and the pointers are to locals.
    unsafe {
        let mut at_once: libc::itimerspec = zeroed();
        at_once.it_value.tv_nsec = 1;
        if real::timerfd_settime(fd, 0, &raw const at_once, ptr::null_mut()) < 0 {
            return false;
        }
        real::poll(&mut real::file(fd, libc::POLLIN), 1, -1);
    }
    true
}

fn timers() -> MutexGuard<'static, Vec<Timer>> {
    TIMERS.lock().unwrap_or_else(PoisonError::into_inner)
}
