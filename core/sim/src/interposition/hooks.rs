//! The replacements for functions of the C library.
//!
//! # Safety
//! Each has the contract of the C function with its name, which its manual page describes. It passes
//! the caller's pointers on, or uses them as that function would.

#![allow(missing_docs, clippy::missing_safety_doc, reason = "see above")]
#![allow(unsafe_op_in_unsafe_fn, reason = "see above")]

pub use super::real::{Main, Routine};

use super::{
    descendant,
    guest::{self, sockets, threads},
    real::{self, fail},
};
use crate::{
    FailureKind,
    ambient::{self, Ambient, IS_INTERPOSED},
};
use libc::{
    addrinfo, c_char, c_int, c_long, c_uint, c_void, clockid_t, cpu_set_t, epoll_event, nfds_t,
    pid_t, pollfd, pthread_attr_t, pthread_t, size_t, sockaddr, socklen_t, ssize_t, timespec,
};
use std::{
    ffi::CStr,
    hash::{BuildHasher, RandomState},
    io::Write,
    ptr, slice,
    sync::{Arc, OnceLock, atomic::Ordering::Relaxed},
    time::Duration,
};

/// A path that does not exist, and explains itself in kube's error.
const NO_KUBECONFIG: &CStr = c"/a simulation has no kubeconfig, so start this with process_main";
/// The monotonic clock of a guest at the start. Code may subtract from an `Instant`.
const GUEST_UPTIME: Duration = Duration::from_secs(365 * 24 * 3600);

static MAIN: OnceLock<Main> = OnceLock::new();

pub unsafe fn __libc_start_main(
    main: Main,
    argc: c_int,
    argv: *mut *mut c_char,
    init: usize,
    fini: usize,
    loader_fini: usize,
    stack_end: usize,
) -> c_int {
    MAIN.get_or_init(|| main);
    real::__libc_start_main(start, argc, argv, init, fini, loader_fini, stack_end)
}

/// Runs after all constructors, in place of `main`.
unsafe extern "C" fn start(argc: c_int, argv: *mut *mut c_char, envp: *mut *mut c_char) -> c_int {
    IS_INTERPOSED.store(true, Relaxed);
    seed_ahash();
    guest::run_if_requested();
    MAIN.get().map_or(1, |main| main(argc, argv, envp))
}

/// Seeds the maps of kube-runtime's `Store`. ahash mixes keys that it draws once in a process with
/// a counter that all threads share (ahash, src/random_state.rs).
fn seed_ahash() {
    struct Source;

    impl ahash::random_state::RandomSource for Source {
        fn gen_hasher_seed(&self) -> usize {
            let seeded = with_run(|run| run.draw().next_u64());
            seeded.unwrap_or_else(|| RandomState::new().hash_one(())) as usize
        }
    }

    // This fails only if a constructor has used ahash, and then its own source stays.
    let _ = ahash::random_state::set_random_source(Source);
    let _constant = Arc::new(Ambient::default()).enter();
    ahash::RandomState::new();
}

pub unsafe fn exit(status: c_int) -> ! {
    // std lets only one thread of a process reach this, once, so the program cannot go on.
    let Some(run) = ambient::enclosing() else {
        real::exit(status)
    };
    let seed = run.seed;
    let elapsed = run.elapsed();
    // Not `eprintln`, whose output the test harness holds back.
    let _ = writeln!(
        std::io::stderr(),
        "the run with seed {seed} called exit({status}) after {elapsed:?} of virtual time, which \
         ends all tests. Start that program with `process_main`, where it ends only itself."
    );
    real::exit(guest::PANIC_STATUS)
}

pub unsafe fn getenv(name: *const c_char) -> *mut c_char {
    let replaced = ambient::enclosing().and_then(|_| match CStr::from_ptr(name).to_bytes() {
        b"KUBECONFIG" => Some(NO_KUBECONFIG.as_ptr().cast_mut()),
        b"KUBERNETES_SERVICE_HOST" | b"KUBERNETES_SERVICE_PORT" => Some(ptr::null_mut()),
        _ => None,
    });
    replaced.unwrap_or_else(|| real::getenv(name))
}

pub unsafe fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    if let Some(run) = guest::ambient() {
        run.count_read();
    }
    let now = with_run(|run| Some(clock_start(run, clock)? + run.elapsed()));
    let Some(now) = now.flatten() else {
        return real::clock_gettime(clock, time);
    };
    (*time).tv_sec = now.as_secs() as _;
    (*time).tv_nsec = now.subsec_nanos() as _;
    0
}

pub unsafe fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    // An empty request, which only probes for support, is not a draw.
    let Some(mut rng) = (length > 0).then(|| with_run(Ambient::draw)).flatten() else {
        return real::getrandom(buffer, length, flags);
    };
    for offset in (0..length).step_by(8) {
        let bytes = rng.next_u64().to_le_bytes();
        let count = bytes.len().min(length - offset);
        ptr::copy_nonoverlapping(bytes.as_ptr(), buffer.cast::<u8>().add(offset), count);
    }
    length as ssize_t
}

/// std and parking_lot wait through this function, and getrandom 0.2 draws through it. Linux passes
/// its variadic arguments like fixed ones.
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
        libc::SYS_futex if threads::is_scheduled() => {
            futex(a as *const u32, b as c_int, c as u32, d as *const timespec)
        }
        _ => None,
    };
    replaced.unwrap_or_else(|| real::syscall(number, a, b, c, d, e, f))
}

/// Waits or wakes as futex(2) does. Every bit set counts as full, which at worst wakes spuriously.
unsafe fn futex(word: *const u32, op: c_int, value: u32, time: *const timespec) -> Option<c_long> {
    let clock = match op & libc::FUTEX_CLOCK_REALTIME {
        0 => libc::CLOCK_MONOTONIC,
        _ => libc::CLOCK_REALTIME,
    };
    let timeout = match op & libc::FUTEX_CMD_MASK {
        libc::FUTEX_WAIT => time.as_ref().map(duration),
        libc::FUTEX_WAIT_BITSET => time.as_ref().and_then(|time| time_until(clock, time)),
        libc::FUTEX_WAKE => return Some(threads::wake(word as usize, value as usize) as c_long),
        libc::FUTEX_WAKE_BITSET => return Some(threads::wake(word as usize, usize::MAX) as c_long),
        _ => return None,
    };
    Some(if word.read_volatile() != value {
        fail(libc::EAGAIN)
    } else if threads::wait_for_wake(word as usize, timeout) {
        0
    } else {
        fail(libc::ETIMEDOUT)
    })
}

pub unsafe fn pthread_create(
    thread: *mut pthread_t,
    attributes: *const pthread_attr_t,
    routine: Routine,
    argument: *mut c_void,
) -> c_int {
    if threads::is_scheduled() {
        return threads::create(thread, attributes, routine, argument);
    }
    match ambient::enclosing() {
        Some(run) => descendant::create(run, thread, attributes, routine, argument),
        None => real::pthread_create(thread, attributes, routine, argument),
    }
}

pub unsafe fn pthread_join(thread: pthread_t, result: *mut *mut c_void) -> c_int {
    if threads::is_scheduled() {
        threads::wait_for_end(thread);
    }
    real::pthread_join(thread, result)
}

pub unsafe fn sched_yield() -> c_int {
    if !threads::is_scheduled() {
        return real::sched_yield();
    }
    threads::sleep(Duration::ZERO);
    0
}

/// A guest has one processor, so that it starts the same threads on every machine.
pub unsafe fn sched_getaffinity(process: pid_t, size: size_t, set: *mut cpu_set_t) -> c_int {
    if guest::ambient().is_none() || size < size_of::<libc::c_ulong>() {
        return real::sched_getaffinity(process, size, set);
    }
    ptr::write_bytes(set.cast::<u8>(), 0, size);
    set.cast::<libc::c_ulong>().write(1);
    0
}

pub unsafe fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
    if !threads::is_scheduled() {
        return real::nanosleep(time, left);
    }
    threads::sleep(duration(&*time));
    0
}

pub unsafe fn clock_nanosleep(
    clock: clockid_t,
    flags: c_int,
    time: *const timespec,
    left: *mut timespec,
) -> c_int {
    let timeout = match flags & libc::TIMER_ABSTIME {
        _ if !threads::is_scheduled() => None,
        0 => Some(duration(&*time)),
        _ => time_until(clock, &*time),
    };
    let Some(timeout) = timeout else {
        return real::clock_nanosleep(clock, flags, time, left);
    };
    threads::sleep(timeout);
    0
}

pub unsafe fn epoll_wait(fd: c_int, events: *mut epoll_event, max: c_int, ms: c_int) -> c_int {
    if !threads::is_scheduled() {
        return real::epoll_wait(fd, events, max, ms);
    }
    threads::wait_for_files(&[file(fd, libc::POLLIN)], milliseconds(ms));
    real::epoll_wait(fd, events, max, 0)
}

pub unsafe fn poll(files: *mut pollfd, count: nfds_t, ms: c_int) -> c_int {
    if !threads::is_scheduled() {
        return real::poll(files, count, ms);
    }
    let awaited = match count {
        0 => &[],
        _ => slice::from_raw_parts(files, count as usize),
    };
    threads::wait_for_files(awaited, milliseconds(ms));
    real::poll(files, count, 0)
}

pub unsafe fn read(fd: c_int, buffer: *mut c_void, length: size_t) -> ssize_t {
    if would_block(fd, 0) && !await_file(fd, libc::POLLIN, libc::SO_RCVTIMEO) {
        return fail(libc::EAGAIN);
    }
    real::read(fd, buffer, length)
}

pub unsafe fn recv(fd: c_int, buffer: *mut c_void, length: size_t, flags: c_int) -> ssize_t {
    if would_block(fd, flags) && !await_file(fd, libc::POLLIN, libc::SO_RCVTIMEO) {
        return fail(libc::EAGAIN);
    }
    real::recv(fd, buffer, length, flags)
}

pub unsafe fn send(fd: c_int, buffer: *const c_void, length: size_t, flags: c_int) -> ssize_t {
    if !would_block(fd, flags) {
        return real::send(fd, buffer, length, flags);
    }
    if !await_file(fd, libc::POLLOUT, libc::SO_SNDTIMEO) {
        return fail(libc::EAGAIN);
    }
    real::send(fd, buffer, length, flags | libc::MSG_DONTWAIT)
}

pub unsafe fn accept4(
    fd: c_int,
    address: *mut sockaddr,
    length: *mut socklen_t,
    flags: c_int,
) -> c_int {
    if would_block(fd, 0) && !await_file(fd, libc::POLLIN, libc::SO_RCVTIMEO) {
        return fail(libc::EAGAIN);
    }
    real::accept4(fd, address, length, flags)
}

pub unsafe fn getaddrinfo(
    host: *const c_char,
    service: *const c_char,
    hints: *const addrinfo,
    found: *mut *mut addrinfo,
) -> c_int {
    if host.is_null() {
        real::getaddrinfo(host, service, hints, found)
    } else if is_forbidden(|| format!("looked up the host {:?}", CStr::from_ptr(host))) {
        libc::EAI_NONAME
    } else if guest::ambient().is_some() {
        sockets::resolve(CStr::from_ptr(host), service, hints, found)
    } else {
        real::getaddrinfo(host, service, hints, found)
    }
}

pub unsafe fn socket(family: c_int, kind: c_int, protocol: c_int) -> c_int {
    if !matches!(family, libc::AF_INET | libc::AF_INET6) {
        real::socket(family, kind, protocol)
    } else if is_forbidden(|| "opened a socket".to_owned()) {
        fail(libc::EACCES)
    } else if guest::ambient().is_some() {
        sockets::open(kind)
    } else {
        real::socket(family, kind, protocol)
    }
}

pub unsafe fn bind(fd: c_int, address: *const sockaddr, length: socklen_t) -> c_int {
    match guest::ambient().and_then(|_| sockets::decode(address, length)) {
        Some(address) => sockets::bind(fd, address),
        None => real::bind(fd, address, length),
    }
}

pub unsafe fn connect(fd: c_int, address: *const sockaddr, length: socklen_t) -> c_int {
    if is_forbidden(|| "connected a socket".to_owned()) {
        return fail(libc::EACCES);
    }
    if guest::ambient().is_none() {
        return real::connect(fd, address, length);
    }
    match sockets::decode(address, length) {
        Some(address) => sockets::connect(fd, address),
        None => fail(libc::EACCES),
    }
}

pub unsafe fn getsockname(fd: c_int, address: *mut sockaddr, length: *mut socklen_t) -> c_int {
    match guest::ambient().and_then(|_| sockets::ends(fd)) {
        Some((local, _)) => sockets::encode(local, address, length),
        None => real::getsockname(fd, address, length),
    }
}

pub unsafe fn getpeername(fd: c_int, address: *mut sockaddr, length: *mut socklen_t) -> c_int {
    match guest::ambient().and_then(|_| sockets::ends(fd)?.1) {
        Some(peer) => sockets::encode(peer, address, length),
        None => real::getpeername(fd, address, length),
    }
}

pub unsafe fn setsockopt(
    fd: c_int,
    level: c_int,
    name: c_int,
    value: *const c_void,
    length: socklen_t,
) -> c_int {
    let result = real::setsockopt(fd, level, name, value, length);
    // The options of TCP and IP mean nothing to the Unix socket that stands in.
    if result < 0 && guest::ambient().is_some() && real::errno() == libc::EOPNOTSUPP {
        return 0;
    }
    result
}

/// Calls `read` with the run of this thread, or with that of this process if it is a guest.
fn with_run<T>(read: impl Fn(&Ambient) -> T) -> Option<T> {
    ambient::with_current(&read).or_else(|| guest::ambient().map(read))
}

/// Fails the simulation of this thread, if it may not use sockets.
fn is_forbidden(action: impl FnOnce() -> String) -> bool {
    let Some(monitor) = ambient::enclosing().and_then(|run| run.confined.clone()) else {
        return false;
    };
    let message = format!(
        "a task {}, but no connection may leave the run. Start that program with `process_main`, \
         whose connections lead to the test cluster and to mocks. For a real service, add \
         `with_real_io()` to the builder of this run",
        action()
    );
    monitor.fail(FailureKind::Socket, message);
    true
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

fn time_until(clock: clockid_t, time: &timespec) -> Option<Duration> {
    let now = with_run(|run| Some(clock_start(run, clock)? + run.elapsed()))??;
    Some(duration(time).saturating_sub(now))
}

fn duration(time: &timespec) -> Duration {
    let seconds = Duration::from_secs(time.tv_sec.max(0) as u64);
    seconds.saturating_add(Duration::from_nanos(time.tv_nsec.max(0) as u64))
}

fn milliseconds(timeout: c_int) -> Option<Duration> {
    u64::try_from(timeout).ok().map(Duration::from_millis)
}

fn file(fd: c_int, events: libc::c_short) -> pollfd {
    pollfd {
        fd,
        events,
        revents: 0,
    }
}

/// Returns whether a call on `fd` could wait in the kernel, and so stop all threads of a guest.
unsafe fn would_block(fd: c_int, flags: c_int) -> bool {
    threads::is_scheduled()
        && flags & libc::MSG_DONTWAIT == 0
        && libc::fcntl(fd, libc::F_GETFL) & libc::O_NONBLOCK == 0
}

/// Waits until `fd` is ready. Returns false after the timeout in the socket's `option`.
unsafe fn await_file(fd: c_int, events: libc::c_short, option: c_int) -> bool {
    let mut limit: libc::timeval = std::mem::zeroed();
    let mut length = size_of_val(&limit) as socklen_t;
    // For any other file this fails, and leaves the limit at none.
    let value = (&raw mut limit).cast();
    libc::getsockopt(fd, libc::SOL_SOCKET, option, value, &raw mut length);
    let limit =
        Duration::from_secs(limit.tv_sec as u64) + Duration::from_micros(limit.tv_usec as u64);
    threads::wait_for_files(&[file(fd, events)], (!limit.is_zero()).then_some(limit))
}
