//! Waits for several files.

use super::{
    clocks::{duration, from_timeval, to_timespec, to_timeval},
    signals::is_any_pending,
};
use crate::interposition::{
    guest::{
        self,
        threads::{self, Outcome},
    },
    real::{self, fail, file},
};
use libc::{c_int, c_ulong, c_void, nfds_t, pollfd, sigset_t, size_t, timespec, timeval};
use std::{mem::zeroed, ptr, time::Duration};

pub unsafe fn epoll_wait<T>(fd: c_int, events: *mut T, max: c_int, ms: c_int) -> c_int {
    let events = events.cast::<c_void>();
    pass_unless_scheduled!(epoll_wait(fd, events, max, ms));
    epoll_pwait(fd, events, max, ms, ptr::null())
}

pub unsafe fn epoll_pwait(
    fd: c_int,
    events: *mut c_void,
    max: c_int,
    ms: c_int,
    mask: *const sigset_t,
) -> c_int {
    pass_unless_scheduled!(epoll_pwait(fd, events, max, ms, mask));
    let time = milliseconds(ms).map(to_timespec);
    epoll_pwait2(
        fd,
        events,
        max,
        time.as_ref().map_or(ptr::null(), ptr::from_ref),
        mask,
    )
}

pub unsafe fn epoll_pwait2(
    fd: c_int,
    events: *mut c_void,
    max: c_int,
    time: *const timespec,
    mask: *const sigset_t,
) -> c_int {
    pass_unless_scheduled!(epoll_pwait2(fd, events, max, time, mask));
    match ppoll(&mut file(fd, libc::POLLIN), 1, time, mask) {
        1.. => real::epoll_wait(fd, events, max, 0),
        result => result,
    }
}

pub unsafe fn poll(files: *mut pollfd, count: nfds_t, ms: c_int) -> c_int {
    pass_unless_scheduled!(poll(files, count, ms));
    wait(files, count, milliseconds(ms), ptr::null())
}

pub unsafe fn __poll_chk(files: *mut pollfd, count: nfds_t, ms: c_int, room: size_t) -> c_int {
    if count as usize > room / size_of::<pollfd>() {
        return real::__poll_chk(files, count, ms, room);
    }
    poll(files, count, ms)
}

pub unsafe fn ppoll(
    files: *mut pollfd,
    count: nfds_t,
    time: *const timespec,
    mask: *const sigset_t,
) -> c_int {
    pass_unless_scheduled!(ppoll(files, count, time, mask));
    wait(files, count, time.as_ref().map(duration), mask)
}

pub unsafe fn select(
    count: c_int,
    read: *mut c_ulong,
    write: *mut c_ulong,
    except: *mut c_ulong,
    time: *mut timeval,
) -> c_int {
    pass_unless_scheduled!(select(count, read, write, except, time));
    let Some(timeout) = time.as_ref().map(from_timeval) else {
        return pselect(count, read, write, except, ptr::null(), ptr::null());
    };

    let end = guest::now().saturating_add(timeout);
    let result = pselect(
        count,
        read,
        write,
        except,
        &to_timespec(timeout),
        ptr::null(),
    );
    *time = to_timeval(end.saturating_sub(guest::now()));
    result
}

pub unsafe fn pselect(
    count: c_int,
    read: *mut c_ulong,
    write: *mut c_ulong,
    except: *mut c_ulong,
    time: *const timespec,
    mask: *const sigset_t,
) -> c_int {
    pass_unless_scheduled!(pselect(count, read, write, except, time, mask));
    let mut files = vec![];
    for (set, event) in [
        (read, libc::POLLIN),
        (write, libc::POLLOUT),
        (except, libc::POLLPRI),
    ] {
        for fd in 0..count {
            let bits = c_ulong::BITS as c_int;
            if !set.is_null() && (*set.add((fd / bits) as usize) >> (fd % bits)) & 1 != 0 {
                files.push(file(fd, event));
            }
        }
    }

    if ppoll(files.as_mut_ptr(), files.len() as nfds_t, time, mask) < 0 {
        return -1;
    }
    real::pselect(count, read, write, except, &zeroed(), ptr::null())
}

/// Waits as ppoll(2) does.
unsafe fn wait(
    files: *mut pollfd,
    count: nfds_t,
    timeout: Option<Duration>,
    mask: *const sigset_t,
) -> c_int {
    let is_ready =
        || real::poll(files, count, 0) != 0 || (!mask.is_null() && is_any_pending(mask, false));
    match threads::wait_until(&is_ready, timeout) {
        Outcome::Over => real::ppoll(files, count, &zeroed(), mask),
        Outcome::TimedOut => 0,
        Outcome::Interrupted { .. } => fail(libc::EINTR),
    }
}

fn milliseconds(timeout: c_int) -> Option<Duration> {
    u64::try_from(timeout).ok().map(Duration::from_millis)
}
