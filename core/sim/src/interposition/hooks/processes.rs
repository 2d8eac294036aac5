//! The start, environment and end of a process, and the waits for its children.

use crate::{
    ambient,
    interposition::{
        entry,
        guest::{
            self, environment, exec,
            threads::{self, Outcome},
        },
        real::{self, Main, Text, fail},
    },
};
use libc::{c_char, c_int, c_uint, c_void, pid_t, siginfo_t};
use std::{ffi::CStr, io::Write, mem::zeroed, ptr};

/// A path that does not exist, and explains itself in kube's error.
const NO_KUBECONFIG: &CStr = c"/a simulation has no kubeconfig, so start this with process_main";

pub unsafe fn __libc_start_main(
    main: Main,
    argc: c_int,
    argv: *mut *mut c_char,
    init: usize,
    fini: usize,
    loader_fini: usize,
    stack_end: usize,
) -> c_int {
    let main = entry::prepare(main);
    real::__libc_start_main(main, argc, argv, init, fini, loader_fini, stack_end)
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

pub unsafe fn execve(path: Text, argv: *const Text, envp: *const Text) -> c_int {
    exec::replace(path, false, envp, &|envp| real::execve(path, argv, envp))
}

pub unsafe fn execv(path: Text, argv: *const Text) -> c_int {
    execve(path, argv, environment::current())
}

pub unsafe fn execvpe(file: Text, argv: *const Text, envp: *const Text) -> c_int {
    exec::replace(file, true, envp, &|envp| real::execvpe(file, argv, envp))
}

pub unsafe fn execvp(file: Text, argv: *const Text) -> c_int {
    execvpe(file, argv, environment::current())
}

pub unsafe fn wait(status: *mut c_int) -> pid_t {
    waitpid(-1, status, 0)
}

pub unsafe fn waitpid(child: pid_t, status: *mut c_int, options: c_int) -> pid_t {
    wait4(child, status, options, ptr::null_mut())
}

pub unsafe fn wait3(status: *mut c_int, options: c_int, usage: *mut c_void) -> pid_t {
    wait4(-1, status, options, usage)
}

pub unsafe fn wait4(child: pid_t, status: *mut c_int, options: c_int, usage: *mut c_void) -> pid_t {
    let kind = match child {
        -1 => libc::P_ALL,
        1.. => libc::P_PID,
        _ => libc::P_PGID,
    };
    if !await_child(kind, child.unsigned_abs(), options | libc::WEXITED) {
        return fail(libc::EINTR);
    }
    real::wait4(child, status, options, usage)
}

pub unsafe fn waitid(kind: c_uint, id: c_uint, info: *mut siginfo_t, options: c_int) -> c_int {
    if !await_child(kind, id, options) {
        return fail(libc::EINTR);
    }
    real::waitid(kind, id, info, options)
}

/// Waits until waitid(2) would return at once, or else returns false after a signal.
unsafe fn await_child(kind: c_uint, id: c_uint, options: c_int) -> bool {
    if !threads::is_scheduled() || options & libc::WNOHANG != 0 {
        return true;
    }

    let has_changed = || {
        let mut info: siginfo_t = zeroed();
        let options = options | libc::WNOHANG | libc::WNOWAIT;
        real::waitid(kind, id, &raw mut info, options) < 0 || info.si_signo != 0
    };
    loop {
        match threads::wait_until(&has_changed, None) {
            Outcome::Interrupted { restarts: true } => {}
            outcome => return outcome == Outcome::Over,
        }
    }
}
