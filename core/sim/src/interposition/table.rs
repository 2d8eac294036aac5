//! The list of the C library's functions that the hooks replace.

/// Calls the macro `$then` with the signature of each replaced function. A pointer whose target no
/// hook reads is a `*mut c_void`, and Linux passes variadic arguments like fixed ones.
#[doc(hidden)]
#[macro_export]
macro_rules! with_replaced_functions {
    ($($then:tt)*) => { $($then)*! {
        // hooks/processes.rs
        __libc_start_main(
            main: Main, argc: c_int, argv: *mut *mut c_char, init: usize, fini: usize,
            loader_fini: usize, stack_end: usize
        ) -> c_int;
        exit(status: c_int) -> !;
        getenv(name: Text) -> *mut c_char;
        execve(path: Text, argv: *const Text, envp: *const Text) -> c_int;
        execv(path: Text, argv: *const Text) -> c_int;
        execvpe(file: Text, argv: *const Text, envp: *const Text) -> c_int;
        execvp(file: Text, argv: *const Text) -> c_int;
        wait(status: *mut c_int) -> pid_t;
        waitpid(child: pid_t, status: *mut c_int, options: c_int) -> pid_t;
        wait3(status: *mut c_int, options: c_int, usage: *mut c_void) -> pid_t;
        wait4(child: pid_t, status: *mut c_int, options: c_int, usage: *mut c_void) -> pid_t;
        waitid(kind: c_uint, id: c_uint, info: *mut siginfo_t, options: c_int) -> c_int;

        // hooks/clocks.rs
        clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int;
        gettimeofday(time: *mut timeval, zone: *mut c_void) -> c_int;
        time(out: *mut time_t) -> time_t;
        timespec_get(time: *mut timespec, base: c_int) -> c_int;
        clock_nanosleep(
            clock: clockid_t, flags: c_int, time: *const timespec, left: *mut timespec
        ) -> c_int;
        nanosleep(time: *const timespec, left: *mut timespec) -> c_int;
        usleep(micros: c_uint) -> c_int;
        sleep(seconds: c_uint) -> c_uint;
        alarm(seconds: c_uint) -> c_uint;
        setitimer(which: c_int, new: *const itimerval, old: *mut itimerval) -> c_int;
        timerfd_settime(
            fd: c_int, flags: c_int, new: *const itimerspec, old: *mut itimerspec
        ) -> c_int;

        // hooks/entropy.rs
        getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t;
        getentropy(buffer: *mut c_void, length: size_t) -> c_int;

        // hooks/threading.rs
        syscall(
            number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize
        ) -> c_long;
        pthread_create(
            thread: *mut pthread_t, attributes: *const c_void, routine: Routine,
            argument: *mut c_void
        ) -> c_int;
        pthread_join(thread: pthread_t, result: *mut *mut c_void) -> c_int;
        pthread_timedjoin_np(
            thread: pthread_t, result: *mut *mut c_void, until: *const timespec
        ) -> c_int;
        sched_yield() -> c_int;
        sched_getaffinity(process: pid_t, size: size_t, set: *mut c_void) -> c_int;

        // hooks/locks.rs
        pthread_mutex_lock(mutex: *mut pthread_mutex_t) -> c_int;
        pthread_mutex_timedlock(mutex: *mut pthread_mutex_t, until: *const timespec) -> c_int;
        pthread_mutex_clocklock(
            mutex: *mut pthread_mutex_t, clock: clockid_t, until: *const timespec
        ) -> c_int;
        pthread_rwlock_rdlock(lock: *mut pthread_rwlock_t) -> c_int;
        pthread_rwlock_timedrdlock(lock: *mut pthread_rwlock_t, until: *const timespec) -> c_int;
        pthread_rwlock_clockrdlock(
            lock: *mut pthread_rwlock_t, clock: clockid_t, until: *const timespec
        ) -> c_int;
        pthread_rwlock_wrlock(lock: *mut pthread_rwlock_t) -> c_int;
        pthread_rwlock_timedwrlock(lock: *mut pthread_rwlock_t, until: *const timespec) -> c_int;
        pthread_rwlock_clockwrlock(
            lock: *mut pthread_rwlock_t, clock: clockid_t, until: *const timespec
        ) -> c_int;
        pthread_spin_lock(lock: *mut c_int) -> c_int;
        sem_wait(semaphore: *mut sem_t) -> c_int;
        sem_timedwait(semaphore: *mut sem_t, until: *const timespec) -> c_int;
        sem_clockwait(semaphore: *mut sem_t, clock: clockid_t, until: *const timespec) -> c_int;
        pthread_cond_wait(condition: *mut pthread_cond_t, mutex: *mut pthread_mutex_t) -> c_int;
        pthread_cond_timedwait(
            condition: *mut pthread_cond_t, mutex: *mut pthread_mutex_t, until: *const timespec
        ) -> c_int;
        pthread_cond_clockwait(
            condition: *mut pthread_cond_t, mutex: *mut pthread_mutex_t, clock: clockid_t,
            until: *const timespec
        ) -> c_int;
        pthread_cond_signal(condition: *mut pthread_cond_t) -> c_int;
        pthread_cond_broadcast(condition: *mut pthread_cond_t) -> c_int;
        pthread_barrier_init(
            barrier: *mut c_void, attributes: *const c_void, count: c_uint
        ) -> c_int;
        pthread_barrier_wait(barrier: *mut c_void) -> c_int;

        // hooks/signals.rs
        pause() -> c_int;
        sigsuspend(mask: *const sigset_t) -> c_int;
        sigwait(set: *const sigset_t, signal: *mut c_int) -> c_int;
        sigwaitinfo(set: *const sigset_t, info: *mut siginfo_t) -> c_int;
        sigtimedwait(set: *const sigset_t, info: *mut siginfo_t, time: *const timespec) -> c_int;

        // hooks/polling.rs
        epoll_wait(fd: c_int, events: *mut c_void, max: c_int, ms: c_int) -> c_int;
        epoll_pwait(
            fd: c_int, events: *mut c_void, max: c_int, ms: c_int, mask: *const sigset_t
        ) -> c_int;
        epoll_pwait2(
            fd: c_int, events: *mut c_void, max: c_int, time: *const timespec,
            mask: *const sigset_t
        ) -> c_int;
        poll(files: *mut pollfd, count: nfds_t, ms: c_int) -> c_int;
        __poll_chk(files: *mut pollfd, count: nfds_t, ms: c_int, room: size_t) -> c_int;
        ppoll(
            files: *mut pollfd, count: nfds_t, time: *const timespec, mask: *const sigset_t
        ) -> c_int;
        select(
            count: c_int, read: *mut c_ulong, write: *mut c_ulong, except: *mut c_ulong,
            time: *mut timeval
        ) -> c_int;
        pselect(
            count: c_int, read: *mut c_ulong, write: *mut c_ulong, except: *mut c_ulong,
            time: *const timespec, mask: *const sigset_t
        ) -> c_int;

        // hooks/transfers.rs
        read(fd: c_int, buffer: *mut c_void, length: size_t) -> ssize_t;
        __read_chk(fd: c_int, buffer: *mut c_void, length: size_t, room: size_t) -> ssize_t;
        readv(fd: c_int, parts: *const iovec, count: c_int) -> ssize_t;
        recv(fd: c_int, buffer: *mut c_void, length: size_t, flags: c_int) -> ssize_t;
        __recv_chk(
            fd: c_int, buffer: *mut c_void, length: size_t, room: size_t, flags: c_int
        ) -> ssize_t;
        recvfrom(
            fd: c_int, buffer: *mut c_void, length: size_t, flags: c_int, from: *mut sockaddr,
            from_length: *mut socklen_t
        ) -> ssize_t;
        recvmsg(fd: c_int, message: *mut msghdr, flags: c_int) -> ssize_t;
        write(fd: c_int, buffer: *const c_void, length: size_t) -> ssize_t;
        writev(fd: c_int, parts: *const iovec, count: c_int) -> ssize_t;
        send(fd: c_int, buffer: *const c_void, length: size_t, flags: c_int) -> ssize_t;
        sendto(
            fd: c_int, buffer: *const c_void, length: size_t, flags: c_int, to: *const sockaddr,
            to_length: socklen_t
        ) -> ssize_t;
        sendmsg(fd: c_int, message: *const msghdr, flags: c_int) -> ssize_t;

        // hooks/network.rs
        getaddrinfo(
            host: Text, service: Text, hints: *const addrinfo, found: *mut *mut addrinfo
        ) -> c_int;
        gethostbyname(host: Text) -> *mut c_void;
        gethostbyname_r(
            host: Text, entry: *mut c_void, buffer: *mut c_void, length: size_t,
            found: *mut c_void, error: *mut c_int
        ) -> c_int;
        socket(family: c_int, kind: c_int, protocol: c_int) -> c_int;
        bind(fd: c_int, address: *const sockaddr, length: socklen_t) -> c_int;
        connect(fd: c_int, address: *const sockaddr, length: socklen_t) -> c_int;
        accept(fd: c_int, address: *mut sockaddr, length: *mut socklen_t) -> c_int;
        accept4(fd: c_int, address: *mut sockaddr, length: *mut socklen_t, flags: c_int) -> c_int;
        getsockname(fd: c_int, address: *mut sockaddr, length: *mut socklen_t) -> c_int;
        getpeername(fd: c_int, address: *mut sockaddr, length: *mut socklen_t) -> c_int;
        getsockopt(
            fd: c_int, level: c_int, name: c_int, value: *mut c_void, length: *mut socklen_t
        ) -> c_int;
        setsockopt(
            fd: c_int, level: c_int, name: c_int, value: *const c_void, length: socklen_t
        ) -> c_int;

        // hooks/paths.rs
        open(path: Text, flags: c_int, mode: c_uint) -> c_int;
        open64(path: Text, flags: c_int, mode: c_uint) -> c_int;
        openat(at: c_int, path: Text, flags: c_int, mode: c_uint) -> c_int;
        openat64(at: c_int, path: Text, flags: c_int, mode: c_uint) -> c_int;
        fopen(path: Text, mode: Text) -> *mut c_void;
        fopen64(path: Text, mode: Text) -> *mut c_void;
        opendir(path: Text) -> *mut c_void;
        access(path: Text, mode: c_int) -> c_int;
        faccessat(at: c_int, path: Text, mode: c_int, flags: c_int) -> c_int;
        readlink(path: Text, buffer: *mut c_void, length: size_t) -> ssize_t;
        mkdir(path: Text, mode: c_uint) -> c_int;
        chmod(path: Text, mode: c_uint) -> c_int;
        chdir(path: Text) -> c_int;
        rmdir(path: Text) -> c_int;
        unlink(path: Text) -> c_int;
        rename(from: Text, to: Text) -> c_int;
        statx(at: c_int, path: Text, flags: c_int, mask: c_uint, out: *mut c_void) -> c_int;
        #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
        stat(path: Text, out: *mut c_void) -> c_int;
        #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
        stat64(path: Text, out: *mut c_void) -> c_int;
        #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
        lstat(path: Text, out: *mut c_void) -> c_int;
        #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
        lstat64(path: Text, out: *mut c_void) -> c_int;
        #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
        __xstat64(version: c_int, path: Text, out: *mut c_void) -> c_int;
    } };
}

/// Defines each C function as a call of the hook with its name.
#[doc(hidden)]
#[macro_export]
macro_rules! define_hooks {
    ($($(#[$only:meta])? $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        $(#[$only])?
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            // SAFETY: A hook has the contract of the C function.
            unsafe { $crate::interposition::hooks::$name($($argument),*) }
        }
    )*};
}
