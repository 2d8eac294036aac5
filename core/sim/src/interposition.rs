//! The implementation of [`interpose!`](crate::interpose!). It is public only for that macro and
//! for `luthier::testing`, and may change in any release.
//!
//! The macro defines functions of the C library in the test binary, where the linker prefers them.
//! Each one behaves according to its caller:
//!
//! | caller | behaviour |
//! |---|---|
//! | a thread of a simulation | the run's clock and entropy, and no sockets |
//! | a thread that descends from one | no sockets |
//! | a *guest*: a copy of the binary that runs a [`Main`] | also its threads, waits and sockets |
//! | any other thread | the C library's |

#![allow(unsafe_code, reason = "replaces functions of the C library")]

mod descendant;
mod guest;
pub mod hooks;
mod program;
mod protocol;
mod real;
mod socket;

pub use libc;
pub use program::{Host, Main, has_fixed_addresses};
pub use socket::Socket;

/// Makes the system clock and entropy follow each simulation of this test binary. Write it once in
/// the binary, outside any function. It needs Linux with glibc.
///
/// On the threads of a run:
/// - `SystemTime::now`, `Instant::now` and what builds on them return virtual time.
/// - The seed determines `getrandom`, and with it `rand` and the keys of std's and ahash's maps.
/// - Signal handlers can be installed. A socket fails the run, unless it has `with_real_io`.
/// - The developer's kubeconfig is not found.
/// - `exit` prints the seed, and ends the test program with a failure.
///
/// Other threads, such as those of other tests, keep the real clock, entropy and sockets.
///
/// # Caveats
/// - A thread that the run starts with `std::thread::spawn` keeps the real clock and entropy. The
///   rules for sockets, the kubeconfig and `exit` apply to it, for as long as it lives.
/// - No rule applies to a subprocess.
/// - The keys of a std `HashMap` also depend on the number of maps that its thread has created,
///   which a lazy static changes in one run only.
#[macro_export]
macro_rules! interpose {
    () => {
        const _: () = {
            use $crate::interposition::{hooks, libc::*};

            $crate::define_hooks! {
                __libc_start_main(
                    main: hooks::Main, argc: c_int, argv: *mut *mut c_char, init: usize,
                    fini: usize, loader_fini: usize, stack_end: usize
                ) -> c_int;
                exit(status: c_int) -> !;
                getenv(name: *const c_char) -> *mut c_char;
                clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int;
                getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t;
                syscall(
                    number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize
                ) -> c_long;
                pthread_create(
                    thread: *mut pthread_t, attributes: *const pthread_attr_t,
                    routine: hooks::Routine, argument: *mut c_void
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
                accept4(
                    fd: c_int, address: *mut sockaddr, length: *mut socklen_t, flags: c_int
                ) -> c_int;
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
        };
    };
}

/// Defines each C function as a call of the hook with its name.
#[doc(hidden)]
#[macro_export]
macro_rules! define_hooks {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            // SAFETY: A hook has the contract of the C function.
            unsafe { $crate::interposition::hooks::$name($($argument),*) }
        }
    )*};
}

/// Returns whether this binary has [`interpose!`](crate::interpose!).
pub fn is_interposed() -> bool {
    crate::ambient::IS_INTERPOSED.load(std::sync::atomic::Ordering::Relaxed)
}
