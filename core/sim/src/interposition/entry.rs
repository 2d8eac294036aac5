//! The start of a binary with `interpose!`, which as a guest runs one function in place of its tests.

use super::{
    guest::{self, PANIC_STATUS, control, threads, with_run},
    output::memory_file,
    protocol::{FILE_PREFIX, Report, Start, anchor},
    real::Main,
};
use crate::ambient::{Ambient, IS_INTERPOSED};
use libc::{c_char, c_int};
use std::{
    env,
    hash::{BuildHasher, RandomState},
    io::{self, Write},
    os::{fd::IntoRawFd, unix::ffi::OsStrExt},
    panic, process,
    sync::{Arc, OnceLock, atomic::Ordering::Relaxed},
    thread,
};

const MAIN_STACK_BYTES: usize = 16 << 20;

/// A function that calls the `main` at an address, and returns the exit status.
pub(super) type Caller = unsafe fn(usize) -> i32;

static MAIN: OnceLock<Main> = OnceLock::new();

/// Returns the function that the C library calls in place of `main`.
pub(super) fn prepare(main: Main) -> Main {
    MAIN.get_or_init(|| main);
    start
}

/// Runs after all constructors.
unsafe extern "C" fn start(argc: c_int, argv: *mut *mut c_char, envp: *mut *mut c_char) -> c_int {
    IS_INTERPOSED.store(true, Relaxed);
    seed_ahash();
    // SAFETY: The program has not begun, and the arguments are those for its `main`.
    unsafe {
        if let Err(error) = move_variables_to_files() {
            eprintln!("cannot create the files of the program: {error}");
            process::exit(PANIC_STATUS);
        }
        if let Some(start) = guest::start_if_requested() {
            run_function(start);
        }
        MAIN.get().map_or(1, |main| main(argc, argv, envp))
    }
}

/// Replaces each variable with [`FILE_PREFIX`] by one that names a file in memory.
///
/// # Safety
/// No other thread may use the environment.
unsafe fn move_variables_to_files() -> io::Result<()> {
    for (name, content) in env::vars_os() {
        let variable = name
            .to_str()
            .and_then(|name| name.strip_prefix(FILE_PREFIX));
        let Some(variable) = variable else {
            continue;
        };
        let mut file = memory_file()?;
        file.write_all(content.as_bytes())?;
        let path = format!("/proc/self/fd/{}", file.into_raw_fd());
        // SAFETY: See above.
        unsafe { env::set_var(variable, path) };
    }
    Ok(())
}

/// # Safety
/// The simulation must have taken the addresses in `start` from this binary.
unsafe fn run_function(start: &Start) -> ! {
    // SAFETY: It installs no handler. Rust's own start also ignores SIGPIPE.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
    report_panics_of_tasks();

    // SAFETY: See above.
    let caller =
        unsafe { std::mem::transmute::<usize, Caller>(anchor().wrapping_add(start.caller)) };
    let main = anchor().wrapping_add(start.main);
    let builder = thread::Builder::new().name("main".to_owned());
    let main = builder.stack_size(MAIN_STACK_BYTES).spawn(move || {
        // SAFETY: See above.
        process::exit(unsafe { caller(main) })
    });
    match main {
        Ok(main) => drop(main.join()),
        Err(error) => eprintln!("cannot start the program's main thread: {error}"),
    }
    process::exit(PANIC_STATUS)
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
