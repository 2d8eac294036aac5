//! The C library's own versions of the functions that the hooks replace.

use libc::{
    addrinfo, c_char, c_int, c_long, c_uint, c_void, clockid_t, cpu_set_t, epoll_event, nfds_t,
    pid_t, pollfd, pthread_attr_t, pthread_t, size_t, sockaddr, socklen_t, ssize_t, timespec,
};
use std::sync::atomic::{AtomicPtr, Ordering::Relaxed};

/// The type of C's `main`.
pub type Main = unsafe extern "C" fn(c_int, *mut *mut c_char, *mut *mut c_char) -> c_int;
/// The type of a thread's function.
pub type Routine = unsafe extern "C" fn(*mut c_void) -> *mut c_void;

macro_rules! next {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        pub(super) unsafe fn $name($($argument: $type),*) -> $result {
            type Function = unsafe extern "C" fn($($type),*) -> $result;
            static ADDRESS: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
            let address = find(&ADDRESS, concat!(stringify!($name), "\0"));
            // SAFETY: This is the function's type, and the caller keeps its contract.
            unsafe { std::mem::transmute::<*mut c_void, Function>(address)($($argument),*) }
        }
    )*};
}

next! {
    __libc_start_main(
        main: Main, argc: c_int, argv: *mut *mut c_char, init: usize, fini: usize,
        loader_fini: usize, stack_end: usize
    ) -> c_int;
    exit(status: c_int) -> !;
    getenv(name: *const c_char) -> *mut c_char;
    clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int;
    getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t;
    syscall(number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long;
    pthread_create(
        thread: *mut pthread_t, attributes: *const pthread_attr_t, routine: Routine,
        argument: *mut c_void
    ) -> c_int;
    pthread_join(thread: pthread_t, result: *mut *mut c_void) -> c_int;
    sched_yield() -> c_int;
    sched_getaffinity(process: pid_t, size: size_t, set: *mut cpu_set_t) -> c_int;
    nanosleep(time: *const timespec, left: *mut timespec) -> c_int;
    clock_nanosleep(
        clock: clockid_t, flags: c_int, time: *const timespec, left: *mut timespec
    ) -> c_int;
    epoll_wait(fd: c_int, events: *mut epoll_event, max: c_int, ms: c_int) -> c_int;
    poll(files: *mut pollfd, count: nfds_t, ms: c_int) -> c_int;
    read(fd: c_int, buffer: *mut c_void, length: size_t) -> ssize_t;
    recv(fd: c_int, buffer: *mut c_void, length: size_t, flags: c_int) -> ssize_t;
    send(fd: c_int, buffer: *const c_void, length: size_t, flags: c_int) -> ssize_t;
    accept4(fd: c_int, address: *mut sockaddr, length: *mut socklen_t, flags: c_int) -> c_int;
    getaddrinfo(
        host: *const c_char, service: *const c_char, hints: *const addrinfo,
        found: *mut *mut addrinfo
    ) -> c_int;
    socket(family: c_int, kind: c_int, protocol: c_int) -> c_int;
    bind(fd: c_int, address: *const sockaddr, length: socklen_t) -> c_int;
    connect(fd: c_int, address: *const sockaddr, length: socklen_t) -> c_int;
    getsockname(fd: c_int, address: *mut sockaddr, length: *mut socklen_t) -> c_int;
    getpeername(fd: c_int, address: *mut sockaddr, length: *mut socklen_t) -> c_int;
    setsockopt(
        fd: c_int, level: c_int, name: c_int, value: *const c_void, length: socklen_t
    ) -> c_int;
}

fn find(cache: &AtomicPtr<c_void>, name: &str) -> *mut c_void {
    if cache.load(Relaxed).is_null() {
        // SAFETY: The name ends in a NUL.
        let address = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr().cast()) };
        if address.is_null() {
            // The C library is linked statically. A panic would call the hooks again.
            let message = "interpose!() needs a dynamically linked C library\n";
            // SAFETY: The pointer and the length are those of one string.
            unsafe { libc::write(libc::STDERR_FILENO, message.as_ptr().cast(), message.len()) };
            std::process::abort();
        }
        cache.store(address, Relaxed);
    }
    cache.load(Relaxed)
}

/// Sets `errno`, and returns -1.
pub(super) fn fail<T: From<i8>>(error: c_int) -> T {
    // SAFETY: The location is this thread's own.
    unsafe { *libc::__errno_location() = error };
    T::from(-1)
}

pub(super) fn errno() -> c_int {
    std::io::Error::last_os_error().raw_os_error().unwrap_or(0)
}

/// Returns whether any of `files` is ready now, and marks those that are.
pub(super) fn is_any_ready(files: &mut [pollfd]) -> bool {
    loop {
        // SAFETY: The pointer and the count are those of one slice.
        let count = unsafe { poll(files.as_mut_ptr(), files.len() as nfds_t, 0) };
        if count >= 0 || errno() != libc::EINTR {
            return count != 0;
        }
    }
}
