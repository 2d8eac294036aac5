//! The start of a guest: a copy of the test binary that runs one function in place of the tests.
//!
//! A program's `main` sets a global subscriber, builds its own runtime, reads its arguments and
//! calls `exit`. Only a process of its own gives it all that anew at each start.

mod control;
pub(super) mod sockets;
pub(super) mod threads;

use super::protocol::{FILE_PREFIX, Report, START_VARIABLE, Start, anchor};
use crate::ambient::Ambient;
use std::{
    env,
    fs::File,
    io::{self, Write},
    os::{
        fd::{FromRawFd, IntoRawFd},
        unix::ffi::OsStrExt,
    },
    panic, process,
    sync::OnceLock,
    thread,
};

/// The exit status of a Rust program that panics.
pub(super) const PANIC_STATUS: i32 = 101;
const MAIN_STACK_BYTES: usize = 16 << 20;
const MAX_STANDARD_SIGNAL: i32 = 31;

/// A function that calls the `main` at an address, and returns the exit status.
pub(super) type Caller = unsafe fn(usize) -> i32;

static AMBIENT: OnceLock<Ambient> = OnceLock::new();

/// Returns the run of this process, if it is a guest.
pub(super) fn ambient() -> Option<&'static Ambient> {
    AMBIENT.get()
}

/// Runs the program and exits, if a simulation has started this process.
///
/// # Safety
/// The process must have one thread.
pub(super) unsafe fn run_if_requested() {
    let Ok(text) = env::var(START_VARIABLE) else {
        return;
    };
    let start = Start::parse(&text).ok_or_else(|| io::Error::other("it is malformed"));
    // SAFETY: There is one thread.
    let error = match start.and_then(|start| unsafe { run(start) }) {
        Ok(()) => return,
        Err(error) => error,
    };
    eprintln!("cannot start the program that {START_VARIABLE} describes: {error}");
    process::exit(PANIC_STATUS);
}

unsafe fn run(start: Start) -> io::Result<()> {
    // SAFETY: There is one thread. Rust's own start also ignores SIGPIPE.
    unsafe {
        env::remove_var(START_VARIABLE);
        move_variables_to_files()?;
        // A test inherits ignored signals: SIGINT in the background of a script, SIGHUP from nohup.
        for signal in 1..=MAX_STANDARD_SIGNAL {
            libc::signal(signal, libc::SIG_DFL);
        }
        libc::signal(libc::SIGPIPE, libc::SIG_IGN);
    }
    control::open()?;
    sockets::confine(start.listener)?;
    let ambient = AMBIENT.get_or_init(|| Ambient::new(start.seed, start.wall_start, None));
    ambient.advance_to(start.elapsed);
    threads::start(start.seed)?;
    report_panics_of_tasks();

    // SAFETY: The simulation took both addresses from the same binary.
    let caller =
        unsafe { std::mem::transmute::<usize, Caller>(anchor().wrapping_add(start.caller)) };
    let main = anchor().wrapping_add(start.main);
    // Some hash seeds come from the address of the stack. That of the first thread depends on the
    // size of the environment.
    let builder = thread::Builder::new().name("main".to_owned());
    let main = builder.stack_size(MAIN_STACK_BYTES).spawn(move || {
        // SAFETY: As above.
        process::exit(unsafe { caller(main) })
    })?;
    drop(main.join());
    process::exit(PANIC_STATUS)
}

/// Replaces each variable with [`FILE_PREFIX`] by one that names a file in memory.
unsafe fn move_variables_to_files() -> io::Result<()> {
    for (name, content) in env::vars_os() {
        let Some(variable) = name
            .to_str()
            .and_then(|name| name.strip_prefix(FILE_PREFIX))
        else {
            continue;
        };
        let mut file = memory_file()?;
        file.write_all(content.as_bytes())?;
        // SAFETY: There is one thread.
        unsafe {
            env::set_var(variable, format!("/proc/self/fd/{}", file.into_raw_fd()));
            env::remove_var(&name);
        }
    }
    Ok(())
}

pub(super) fn memory_file() -> io::Result<File> {
    // SAFETY: The name is a C string, and nothing else owns the new descriptor.
    match unsafe { libc::memfd_create(c"luthier".as_ptr(), libc::MFD_CLOEXEC) } {
        -1 => Err(io::Error::last_os_error()),
        fd => Ok(unsafe { File::from_raw_fd(fd) }),
    }
}

/// A runtime catches the panic of a task, and the program would go on without that task.
fn report_panics_of_tasks() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        print(info);
        // A runtime with one thread, such as actix's, runs its tasks on that of `main`.
        let is_main = thread::current().name() == Some("main") && tokio::task::try_id().is_none();
        if threads::is_scheduled() && !is_main {
            control::send(&Report::Panic(info.to_string()));
        }
    }));
}
