//! The part of the libc crate that the hooks use, for glibc on x86-64 and AArch64.
//!
//! The unit tests of luthier-sim include this file, and compile only if each constant and layout
//! equals that of the crate.

#![allow(non_camel_case_types, non_upper_case_globals, reason = "C's names")]

pub(crate) use std::ffi::{c_char, c_int, c_long, c_short, c_uint, c_ulong, c_void};

macro_rules! aliases {
    ($($name:ident = $type:ty;)*) => {$(
        pub(crate) type $name = $type;
        #[cfg(test)]
        const _: libc::$name = <$name>::MAX;
    )*};
}

macro_rules! constants {
    ($type:ty: $($name:ident = $value:expr),* $(,)?) => {$(
        pub(crate) const $name: $type = $value;
        #[cfg(test)]
        const _: () = assert!($name == libc::$name);
    )*};
}

/// Declares structures. The type after the fields covers the rest, which no hook reads.
macro_rules! structures {
    ($($name:ident { $($field:ident: $type:ty),* } $(+ $rest:ty)?;)*) => {$(
        #[repr(C)]
        #[derive(Clone, Copy)]
        pub(crate) struct $name {
            $(pub(crate) $field: $type,)*
            $(rest: $rest,)?
        }
        #[cfg(test)]
        const _: () = {
            assert!(size_of::<$name>() == size_of::<libc::$name>());
            assert!(align_of::<$name>() == align_of::<libc::$name>());
            $(assert!(
                std::mem::offset_of!($name, $field) == std::mem::offset_of!(libc::$name, $field)
            );)*
        };
    )*};
}

const fn by_processor<T: Copy>(x86_64: T, aarch64: T) -> T {
    if cfg!(target_arch = "x86_64") {
        x86_64
    } else {
        aarch64
    }
}

aliases! {
    clockid_t = i32;
    nfds_t = u64;
    pid_t = i32;
    pthread_key_t = u32;
    pthread_t = u64;
    size_t = usize;
    socklen_t = u32;
    ssize_t = isize;
    time_t = i64;
}

constants! { c_int:
    AF_UNIX = 1, AF_INET = 2, AF_INET6 = 10,
    AI_NUMERICHOST = 4, AI_ADDRCONFIG = 0x20, EAI_NONAME = -2,
    AT_FDCWD = -100, AT_SYMLINK_NOFOLLOW = 0x100,
    CLOCK_REALTIME = 0, CLOCK_MONOTONIC = 1, CLOCK_MONOTONIC_RAW = 4, CLOCK_REALTIME_COARSE = 5,
    CLOCK_MONOTONIC_COARSE = 6, CLOCK_BOOTTIME = 7, CLOCK_TAI = 11,
    EINTR = 4, EAGAIN = 11, EACCES = 13, EBUSY = 16, ENOSYS = 38, EOPNOTSUPP = 95, EADDRINUSE = 98,
    EROFS = 30, ETIMEDOUT = 110, ECONNREFUSED = 111,
    F_DUPFD = 0, F_SETFD = 2, F_GETFL = 3, FD_CLOEXEC = 1, O_NONBLOCK = 0x800,
    FUTEX_WAIT = 0, FUTEX_WAKE = 1, FUTEX_WAIT_BITSET = 9, FUTEX_WAKE_BITSET = 10,
    FUTEX_PRIVATE_FLAG = 0x80, FUTEX_CLOCK_REALTIME = 0x100,
    ITIMER_REAL = 0, TIMER_ABSTIME = 1,
    MSG_PEEK = 2, MSG_DONTWAIT = 0x40, MSG_WAITALL = 0x100,
    O_WRONLY = 1, O_RDWR = 2, O_CREAT = 0x40, O_TRUNC = 0x200, W_OK = 2,
    PTHREAD_BARRIER_SERIAL_THREAD = -1,
    SA_RESTART = 0x1000_0000, SIG_BLOCK = 0, SIGALRM = 14,
    SOCK_STREAM = 1, SOCK_NONBLOCK = 0x800, SOCK_CLOEXEC = 0x8_0000,
    SOL_SOCKET = 1, SO_TYPE = 3, SO_RCVTIMEO = 20, SO_SNDTIMEO = 21,
    STDIN_FILENO = 0, STDERR_FILENO = 2,
    WNOHANG = 1, WEXITED = 4, WNOWAIT = 0x100_0000,
}
constants! { c_short: POLLIN = 1, POLLPRI = 2, POLLOUT = 4 }
constants! { c_uint: P_ALL = 0, P_PID = 1, P_PGID = 2 }
constants! { usize: PIPE_BUF = 4096, SIG_DFL = 0, SIG_IGN = 1 }
constants! { c_long:
    SYS_connect = by_processor(42, 203),
    SYS_futex = by_processor(202, 98),
    SYS_getpeername = by_processor(52, 205),
    SYS_getrandom = by_processor(318, 278),
    SYS_getsockname = by_processor(51, 204),
    SYS_newfstatat = by_processor(262, 79),
    SYS_statx = by_processor(332, 291),
    SYS_tgkill = by_processor(234, 131),
}
pub(crate) const RTLD_NEXT: *mut c_void = std::ptr::without_provenance_mut(usize::MAX);

structures! {
    addrinfo { ai_flags: c_int, ai_family: c_int } + [std::mem::MaybeUninit<usize>; 5];
    in_addr { s_addr: u32 };
    in6_addr { s6_addr: [u8; 16] } + [u32; 0];
    iovec { iov_base: *mut c_void, iov_len: size_t };
    itimerspec { it_interval: timespec, it_value: timespec };
    itimerval { it_interval: timeval, it_value: timeval };
    msghdr {
        msg_name: *mut c_void, msg_namelen: socklen_t, msg_iov: *mut iovec, msg_iovlen: size_t,
        msg_control: *mut c_void, msg_controllen: size_t, msg_flags: c_int
    };
    pollfd { fd: c_int, events: c_short, revents: c_short };
    pthread_cond_t {} + [u64; 6];
    pthread_condattr_t {} + [u32; by_processor(1, 2)];
    pthread_mutex_t {} + [u64; by_processor(5, 6)];
    pthread_rwlock_t {} + [u64; 7];
    sem_t {} + [u64; 4];
    sigaction { sa_sigaction: usize, sa_mask: sigset_t, sa_flags: c_int } + usize;
    siginfo_t { si_signo: c_int, si_errno: c_int } + [u64; 15];
    sigset_t {} + [u64; 16];
    sockaddr { sa_family: u16 } + [u8; 14];
    sockaddr_in { sin_family: u16, sin_port: u16, sin_addr: in_addr } + [u8; 8];
    sockaddr_in6 {
        sin6_family: u16, sin6_port: u16, sin6_flowinfo: u32, sin6_addr: in6_addr
    } + u32;
    sockaddr_un { sun_family: u16, sun_path: [c_char; 108] };
    timespec { tv_sec: time_t, tv_nsec: c_long };
    timeval { tv_sec: time_t, tv_usec: c_long };
}

type ForkHandler = Option<unsafe extern "C" fn()>;
type Destructor = Option<unsafe extern "C" fn(*mut c_void)>;

unsafe extern "C" {
    pub(crate) fn __errno_location() -> *mut c_int;
    pub(crate) fn _exit(status: c_int) -> !;
    pub(crate) fn close(fd: c_int) -> c_int;
    pub(crate) fn dlsym(library: *mut c_void, name: *const c_char) -> *mut c_void;
    pub(crate) fn dlvsym(
        library: *mut c_void,
        name: *const c_char,
        version: *const c_char,
    ) -> *mut c_void;
    pub(crate) fn dup2(from: c_int, to: c_int) -> c_int;
    pub(crate) fn fcntl(fd: c_int, command: c_int, ...) -> c_int;
    pub(crate) fn gettid() -> pid_t;
    pub(crate) fn kill(process: pid_t, signal: c_int) -> c_int;
    pub(crate) fn perror(message: *const c_char);
    pub(crate) fn pthread_atfork(
        before: ForkHandler,
        parent: ForkHandler,
        child: ForkHandler,
    ) -> c_int;
    pub(crate) fn pthread_cond_init(
        condition: *mut pthread_cond_t,
        attributes: *const pthread_condattr_t,
    ) -> c_int;
    pub(crate) fn pthread_condattr_init(attributes: *mut pthread_condattr_t) -> c_int;
    pub(crate) fn pthread_condattr_setclock(
        attributes: *mut pthread_condattr_t,
        clock: clockid_t,
    ) -> c_int;
    pub(crate) fn pthread_key_create(key: *mut pthread_key_t, destructor: Destructor) -> c_int;
    pub(crate) fn pthread_mutex_unlock(mutex: *mut pthread_mutex_t) -> c_int;
    pub(crate) fn pthread_rwlock_tryrdlock(lock: *mut pthread_rwlock_t) -> c_int;
    pub(crate) fn pthread_rwlock_trywrlock(lock: *mut pthread_rwlock_t) -> c_int;
    pub(crate) fn pthread_self() -> pthread_t;
    pub(crate) fn pthread_setspecific(key: pthread_key_t, value: *const c_void) -> c_int;
    pub(crate) fn pthread_sigmask(how: c_int, new: *const sigset_t, old: *mut sigset_t) -> c_int;
    pub(crate) fn pthread_spin_trylock(lock: *mut c_int) -> c_int;
    pub(crate) fn sem_trywait(semaphore: *mut sem_t) -> c_int;
    pub(crate) fn sigaction(signal: c_int, new: *const sigaction, old: *mut sigaction) -> c_int;
    pub(crate) fn sigismember(set: *const sigset_t, signal: c_int) -> c_int;
    pub(crate) fn signal(signal: c_int, handler: usize) -> usize;
    pub(crate) fn sigpending(set: *mut sigset_t) -> c_int;
}
