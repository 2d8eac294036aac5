//! The locks, semaphores, condition variables and barriers of POSIX threads.
//!
//! The C library waits for them with system calls that no hook sees. The objects stay its own: a
//! hook only tries them, and gives up the turn in between.

use super::clocks::time_until;
use crate::interposition::{
    guest::threads::{self, Outcome, Waiter},
    real::{self, fail},
};
use libc::{
    CLOCK_REALTIME, c_int, c_uint, c_void, clockid_t, pthread_cond_t, pthread_mutex_t,
    pthread_rwlock_t, sem_t, timespec,
};
use std::{
    mem::zeroed,
    ptr, slice,
    sync::{Mutex, PoisonError},
};

/// The barriers of a guest.
static BARRIERS: Mutex<Vec<Barrier>> = Mutex::new(Vec::new());

struct Barrier {
    address: usize,
    count: c_uint,
    arrived: c_uint,
}

pub unsafe fn pthread_mutex_lock(mutex: *mut pthread_mutex_t) -> c_int {
    pass_unless_scheduled!(pthread_mutex_lock(mutex));
    pthread_mutex_clocklock(mutex, CLOCK_REALTIME, ptr::null())
}

pub unsafe fn pthread_mutex_timedlock(
    mutex: *mut pthread_mutex_t,
    until: *const timespec,
) -> c_int {
    pass_unless_scheduled!(pthread_mutex_timedlock(mutex, until));
    pthread_mutex_clocklock(mutex, CLOCK_REALTIME, until)
}

pub unsafe fn pthread_mutex_clocklock(
    mutex: *mut pthread_mutex_t,
    clock: clockid_t,
    until: *const timespec,
) -> c_int {
    pass_unless_scheduled!(pthread_mutex_clocklock(mutex, clock, until));
    // Unlike a plain try, an expired timeout lets a mutex report that this thread holds it.
    acquire(mutex, clock, until, &|| {
        real::pthread_mutex_timedlock(mutex, &zeroed())
    })
}

pub unsafe fn pthread_rwlock_rdlock(lock: *mut pthread_rwlock_t) -> c_int {
    pass_unless_scheduled!(pthread_rwlock_rdlock(lock));
    pthread_rwlock_clockrdlock(lock, CLOCK_REALTIME, ptr::null())
}

pub unsafe fn pthread_rwlock_timedrdlock(
    lock: *mut pthread_rwlock_t,
    until: *const timespec,
) -> c_int {
    pass_unless_scheduled!(pthread_rwlock_timedrdlock(lock, until));
    pthread_rwlock_clockrdlock(lock, CLOCK_REALTIME, until)
}

pub unsafe fn pthread_rwlock_clockrdlock(
    lock: *mut pthread_rwlock_t,
    clock: clockid_t,
    until: *const timespec,
) -> c_int {
    pass_unless_scheduled!(pthread_rwlock_clockrdlock(lock, clock, until));
    acquire(lock, clock, until, &|| libc::pthread_rwlock_tryrdlock(lock))
}

pub unsafe fn pthread_rwlock_wrlock(lock: *mut pthread_rwlock_t) -> c_int {
    pass_unless_scheduled!(pthread_rwlock_wrlock(lock));
    pthread_rwlock_clockwrlock(lock, CLOCK_REALTIME, ptr::null())
}

pub unsafe fn pthread_rwlock_timedwrlock(
    lock: *mut pthread_rwlock_t,
    until: *const timespec,
) -> c_int {
    pass_unless_scheduled!(pthread_rwlock_timedwrlock(lock, until));
    pthread_rwlock_clockwrlock(lock, CLOCK_REALTIME, until)
}

pub unsafe fn pthread_rwlock_clockwrlock(
    lock: *mut pthread_rwlock_t,
    clock: clockid_t,
    until: *const timespec,
) -> c_int {
    pass_unless_scheduled!(pthread_rwlock_clockwrlock(lock, clock, until));
    acquire(lock, clock, until, &|| libc::pthread_rwlock_trywrlock(lock))
}

pub unsafe fn pthread_spin_lock(lock: *mut c_int) -> c_int {
    pass_unless_scheduled!(pthread_spin_lock(lock));
    acquire(lock, CLOCK_REALTIME, ptr::null(), &|| {
        libc::pthread_spin_trylock(lock)
    })
}

pub unsafe fn sem_wait(semaphore: *mut sem_t) -> c_int {
    pass_unless_scheduled!(sem_wait(semaphore));
    sem_clockwait(semaphore, CLOCK_REALTIME, ptr::null())
}

pub unsafe fn sem_timedwait(semaphore: *mut sem_t, until: *const timespec) -> c_int {
    pass_unless_scheduled!(sem_timedwait(semaphore, until));
    sem_clockwait(semaphore, CLOCK_REALTIME, until)
}

pub unsafe fn sem_clockwait(
    semaphore: *mut sem_t,
    clock: clockid_t,
    until: *const timespec,
) -> c_int {
    pass_unless_scheduled!(sem_clockwait(semaphore, clock, until));
    loop {
        let seen = semaphore.read_volatile();
        if libc::sem_trywait(semaphore) == 0 {
            return 0;
        }
        match wait_for_change(semaphore, &seen, clock, until) {
            Outcome::Over => {}
            Outcome::Interrupted { restarts: true } if until.is_null() => {}
            Outcome::Interrupted { .. } => return fail(libc::EINTR),
            Outcome::TimedOut => return fail(libc::ETIMEDOUT),
        }
    }
}

pub unsafe fn pthread_cond_wait(
    condition: *mut pthread_cond_t,
    mutex: *mut pthread_mutex_t,
) -> c_int {
    pass_unless_scheduled!(pthread_cond_wait(condition, mutex));
    pthread_cond_clockwait(condition, mutex, CLOCK_REALTIME, ptr::null())
}

pub unsafe fn pthread_cond_timedwait(
    condition: *mut pthread_cond_t,
    mutex: *mut pthread_mutex_t,
    until: *const timespec,
) -> c_int {
    pass_unless_scheduled!(pthread_cond_timedwait(condition, mutex, until));
    pthread_cond_clockwait(condition, mutex, clock_of(condition), until)
}

pub unsafe fn pthread_cond_clockwait(
    condition: *mut pthread_cond_t,
    mutex: *mut pthread_mutex_t,
    clock: clockid_t,
    until: *const timespec,
) -> c_int {
    pass_unless_scheduled!(pthread_cond_clockwait(condition, mutex, clock, until));
    let waiter = Waiter::at(condition.addr());
    let error = libc::pthread_mutex_unlock(mutex);
    if error != 0 {
        return error;
    }

    let is_woken = waiter.wait(time_until(clock, until));
    match pthread_mutex_lock(mutex) {
        0 if !is_woken => libc::ETIMEDOUT,
        result => result,
    }
}

pub unsafe fn pthread_cond_signal(condition: *mut pthread_cond_t) -> c_int {
    threads::wake(condition.addr(), 1);
    real::pthread_cond_signal(condition)
}

pub unsafe fn pthread_cond_broadcast(condition: *mut pthread_cond_t) -> c_int {
    threads::wake(condition.addr(), usize::MAX);
    real::pthread_cond_broadcast(condition)
}

pub unsafe fn pthread_barrier_init(
    barrier: *mut c_void,
    attributes: *const c_void,
    count: c_uint,
) -> c_int {
    let error = real::pthread_barrier_init(barrier, attributes, count);
    if error == 0 && threads::is_scheduled() {
        let address = barrier.addr();
        let mut barriers = BARRIERS.lock().unwrap_or_else(PoisonError::into_inner);
        barriers.retain(|other| other.address != address);
        barriers.push(Barrier {
            address,
            count,
            arrived: 0,
        });
    }
    error
}

pub unsafe fn pthread_barrier_wait(barrier: *mut c_void) -> c_int {
    pass_unless_scheduled!(pthread_barrier_wait(barrier));
    match arrive(barrier.addr()) {
        None => real::pthread_barrier_wait(barrier),
        Some(0) => {
            threads::wake(barrier.addr(), usize::MAX);
            libc::PTHREAD_BARRIER_SERIAL_THREAD
        }
        Some(_) => {
            Waiter::at(barrier.addr()).wait(None);
            0
        }
    }
}

/// Counts a thread at a barrier, and returns how many wait there now.
fn arrive(address: usize) -> Option<c_uint> {
    let mut barriers = BARRIERS.lock().unwrap_or_else(PoisonError::into_inner);
    let barrier = barriers
        .iter_mut()
        .find(|barrier| barrier.address == address)?;
    barrier.arrived = (barrier.arrived + 1) % barrier.count;
    Some(barrier.arrived)
}

/// Repeats `attempt` whenever `lock` has changed, until it no longer finds the lock taken.
unsafe fn acquire<T>(
    lock: *mut T,
    clock: clockid_t,
    until: *const timespec,
    attempt: &dyn Fn() -> c_int,
) -> c_int {
    loop {
        let seen = lock.read_volatile();
        let result = attempt();
        if !matches!(result, libc::EBUSY | libc::ETIMEDOUT) {
            return result;
        }
        if wait_for_change(lock, &seen, clock, until) == Outcome::TimedOut {
            return libc::ETIMEDOUT;
        }
    }
}

/// Comparing bytes needs no knowledge of the layout, and no hook on the release, which may also
/// come from a signal handler or from another process.
unsafe fn wait_for_change<T>(
    object: *mut T,
    seen: &T,
    clock: clockid_t,
    until: *const timespec,
) -> Outcome {
    threads::wait_until(
        &|| bytes(&object.read_volatile()) != bytes(seen),
        time_until(clock, until),
    )
}

/// Returns the clock of a condition variable. The place of its bit depends on glibc's version, but
/// it is the only one that is set in a new variable.
unsafe fn clock_of(condition: *const pthread_cond_t) -> clockid_t {
    let mut attributes = zeroed();
    let mut monotonic = zeroed();
    libc::pthread_condattr_init(&raw mut attributes);
    libc::pthread_condattr_setclock(&raw mut attributes, libc::CLOCK_MONOTONIC);
    libc::pthread_cond_init(&raw mut monotonic, &raw const attributes);

    let own = condition.read_volatile();
    if bytes(&monotonic)
        .iter()
        .zip(bytes(&own))
        .any(|(mask, byte)| mask & byte != 0)
    {
        libc::CLOCK_MONOTONIC
    } else {
        CLOCK_REALTIME
    }
}

unsafe fn bytes<T>(object: &T) -> &[u8] {
    slice::from_raw_parts(ptr::from_ref(object).cast(), size_of::<T>())
}
