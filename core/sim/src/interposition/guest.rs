//! The state of a guest: a process whose clock, threads and sockets belong to a simulation.
//!
//! A program's `main` sets a global subscriber, builds its own runtime, reads its arguments and
//! calls `exit`. Only a process of its own gives it all that anew at each start.

pub(super) mod control;
pub(super) mod environment;
pub(super) mod exec;
pub(super) mod paths;
pub(super) mod sockets;
pub(super) mod threads;
pub(super) mod timers;

use super::protocol::{MOUNTS_VARIABLE, START_VARIABLE, Start};
use crate::ambient::{self, Ambient};
use libc::c_int;
use std::{
    fs::File,
    io,
    os::fd::AsRawFd,
    process,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

/// The exit status of a Rust program that panics.
pub(super) const PANIC_STATUS: i32 = 101;
pub(super) const MAX_STANDARD_SIGNAL: i32 = 31;
/// Scripts choose low descriptors for themselves, and by custom 200.
const FIRST_OWN_DESCRIPTOR: c_int = 240;

static GUEST: OnceLock<Guest> = OnceLock::new();
/// Whether this process is a fork of a guest, and so an ordinary subprocess.
static IS_FORK: AtomicBool = AtomicBool::new(false);

struct Guest {
    start: Start,
    ambient: Ambient,
    process: u32,
    /// The value of [`MOUNTS_VARIABLE`].
    mounts: &'static [u8],
}

/// Returns the run of this process, if it is a guest.
pub(super) fn ambient() -> Option<&'static Ambient> {
    let guest = GUEST.get()?;
    (!IS_FORK.load(Relaxed)).then_some(&guest.ambient)
}

/// Calls `read` with the run of this thread, or with that of this process if it is a guest.
pub(super) fn with_run<T>(read: impl Fn(&Ambient) -> T) -> Option<T> {
    ambient::with_current(&read).or_else(|| ambient().map(read))
}

/// Returns the virtual time since the start of the simulation.
pub(super) fn now() -> Duration {
    ambient().map(Ambient::elapsed).unwrap_or_default()
}

/// Makes this process a guest, if a simulation has started it. Exits if that fails.
///
/// # Safety
/// No other thread may use the environment.
pub(super) unsafe fn start_if_requested() -> Option<&'static Start> {
    // SAFETY: The environment is this thread's.
    let text = unsafe { environment::get(START_VARIABLE) }?;
    let start = str::from_utf8(text).ok().and_then(Start::parse);
    let start = start.ok_or_else(|| io::Error::other("it is malformed"));
    // SAFETY: As above.
    if let Err(error) = start.and_then(|start| unsafe { begin(start) }) {
        eprintln!("cannot start the program that {START_VARIABLE} describes: {error}");
        process::exit(PANIC_STATUS);
    }
    GUEST.get().map(|guest| &guest.start)
}

unsafe fn begin(mut start: Start) -> io::Result<()> {
    // After an `exec`, the process keeps what the earlier program has set up.
    if start.control == libc::STDIN_FILENO {
        start.control = take_descriptor(start.control, File::open("/dev/null")?.as_raw_fd())?;
        if let Some(library) = &mut start.library {
            *library = take_descriptor(*library, libc::STDERR_FILENO)?;
        }
        // A test inherits ignored signals: SIGINT in the background of a script, SIGHUP from nohup.
        for signal in 1..=MAX_STANDARD_SIGNAL {
            if action_of(signal).sa_sigaction == libc::SIG_IGN {
                // SAFETY: It installs no handler.
                unsafe { libc::signal(signal, libc::SIG_DFL) };
            }
        }
    }
    set_descriptor_flags(&start, libc::FD_CLOEXEC);

    // SAFETY: The environment is this thread's, and the handler makes only a system call.
    let mounts = unsafe {
        let mounts = environment::get(MOUNTS_VARIABLE).unwrap_or_default();
        environment::hide_own(start.library.is_some());
        libc::pthread_atfork(None, None, Some(leave));
        mounts
    };
    let seed = start.seed;
    let ambient = Ambient::new(seed, start.wall_start, None);
    ambient.advance_to(start.elapsed);
    GUEST.get_or_init(|| Guest {
        start,
        ambient,
        process: process::id(),
        mounts,
    });
    sockets::introduce()?;
    threads::start(seed)
}

/// Moves `fd` out of the program's way, puts `replacement` there, and returns the new number.
fn take_descriptor(fd: c_int, replacement: c_int) -> io::Result<c_int> {
    // SAFETY: Both descriptors are open, and the program has not used them yet.
    unsafe {
        let moved = libc::fcntl(fd, libc::F_DUPFD, FIRST_OWN_DESCRIPTOR);
        if moved < 0 || libc::dup2(replacement, fd) < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(moved)
    }
}

fn set_descriptor_flags(start: &Start, flags: c_int) {
    for fd in start.library.into_iter().chain([start.control]) {
        // SAFETY: The descriptor is the guest's own.
        unsafe { libc::fcntl(fd, libc::F_SETFD, flags) };
    }
}

/// Returns what the process does on `signal`.
fn action_of(signal: c_int) -> libc::sigaction {
    // SAFETY: Zeros are a valid action, and the call only writes to it.
    unsafe {
        let mut action = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &raw mut action);
        action
    }
}

/// Runs in the child of a fork.
unsafe extern "C" fn leave() {
    threads::leave();
    if !IS_FORK.swap(true, Relaxed)
        && let Some(guest) = GUEST.get()
    {
        // SAFETY: Nothing uses it again. A copy would hide the guest's end from the simulation.
        unsafe { libc::close(guest.start.control) };
    }
}
