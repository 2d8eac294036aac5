//! The preconditions of a process that forks without executing a program.
//!
//! A child has only the thread that forked, so the locks of all others stay locked in it (fork(2)).
//! Luthier's crates share this module, which is no part of the public API.
#![expect(
    unsafe_code,
    reason = "a crate of safe wrappers would make this one heavy"
)]

use std::{
    env,
    fs::{self, File},
    io,
    os::{
        fd::{AsRawFd, RawFd},
        unix::process::CommandExt,
    },
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

/// The variable that names the entry point which a restarted process runs before `main`.
const ENTRY_VARIABLE: &str = "LUTHIER_EARLY_ENTRY";
const STAT_FILE: &str = "/proc/self/stat";
/// The time that ending threads get. The kernel lists one for a moment even after it was joined.
const THREAD_EXIT_MILLIS: u32 = 1000;

/// Whether [`restart_if_threaded!`](crate::restart_if_threaded) works. Only glibc passes the
/// arguments to constructors.
pub const CAN_RESTART: bool = cfg!(target_env = "gnu");

static IS_RESTARTED: AtomicBool = AtomicBool::new(false);

/// Executes this program again if its `argv[0]` is `$role` and it has threads, as it does under
/// `#[tokio::main]`. The new program calls `$entry` before `main`. A module can use it once.
#[doc(hidden)]
#[macro_export]
macro_rules! restart_if_threaded {
    ($role:expr, $entry:path) => {{
        extern "C" fn before_main() {
            $crate::forking::resume(module_path!(), $entry);
        }
        // After the constructor that gives std the arguments (00099), and before those of other
        // crates, which may start threads.
        #[allow(unsafe_code, reason = "a constructor needs its section")]
        #[unsafe(link_section = ".init_array.00199")]
        static CONSTRUCTOR: extern "C" fn() = before_main;

        // `#[used]` would link it into every program, whether it has this entry point or not.
        ::std::hint::black_box(&CONSTRUCTOR);
        $crate::forking::restart($role, module_path!());
    }};
}

/// Performs the restart of [`restart_if_threaded!`](crate::restart_if_threaded), at most once.
pub fn restart(role: &str, entry_name: &str) {
    let mut args = env::args_os();
    if args.next().is_none_or(|name| name != role) || !has_other_threads() {
        return;
    }
    let is_restarted =
        IS_RESTARTED.load(Ordering::Relaxed) || env::var_os(ENTRY_VARIABLE).is_some();
    if CAN_RESTART && !is_restarted {
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0(role)
            .args(args)
            .env(ENTRY_VARIABLE, entry_name);
        // After a failure the entry point reports the threads.
        let _ = command.exec();
    }
}

/// Calls `entry` if this process was restarted for it.
pub fn resume(entry_name: &str, entry: fn()) {
    if env::var_os(ENTRY_VARIABLE).is_none_or(|name| name != entry_name)
        || require_one_thread().is_err()
    {
        return;
    }
    IS_RESTARTED.store(true, Ordering::Relaxed);
    // SAFETY: no other thread can read the environment, and no handler is installed.
    unsafe {
        env::remove_var(ENTRY_VARIABLE);
        // Rust's runtime does the same before `main`, and the entry points rely on it.
        libc::signal(libc::SIGPIPE, libc::SIG_IGN);
    }
    entry();
}

/// Returns whether this process is known to have more than one thread.
fn has_other_threads() -> bool {
    matches!(is_only_thread(), Ok(false))
}

/// Checks that the calling thread is the only one, which stays true until it starts another.
///
/// # Errors
/// Another thread still exists after a second, or the threads cannot be counted.
#[allow(
    clippy::disallowed_methods,
    reason = "no event reports the end of an unknown thread"
)]
pub fn require_one_thread() -> io::Result<()> {
    for _ in 0..THREAD_EXIT_MILLIS {
        if is_only_thread()? {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Err(io::Error::other(
        "cannot fork a process that has several threads: call Luthier's entry point at the start \
         of a `main` without `#[tokio::main]`, and leave no thread running in a launcher",
    ))
}

fn is_only_thread() -> io::Result<bool> {
    // With one thread the call has no effect, and with more it fails (unshare(2)). It comes first
    // because the caller may have entered a container, whose /proc cannot be trusted.
    // SAFETY: it takes an integer and touches no memory.
    if unsafe { libc::unshare(libc::CLONE_THREAD) } == 0 {
        return Ok(true);
    }

    // It also fails under many seccomp filters, and under qemu-user, which has a thread of its own.
    // /proc/self/task would list that thread, but this file leaves it out, or has 0.
    let unknown = |cause: io::Error| {
        io::Error::other(format!("cannot count the threads in {STAT_FILE}: {cause}"))
    };
    let stat = fs::read(STAT_FILE).map_err(unknown)?;
    let count = thread_count(&String::from_utf8_lossy(&stat));
    Ok(count.ok_or_else(|| unknown(io::ErrorKind::InvalidData.into()))? <= 1)
}

/// Returns field 20 of proc_pid_stat(5). Field 2 is a name in parentheses, and can hold any text.
fn thread_count(stat: &str) -> Option<u32> {
    let (_, from_third) = stat.rsplit_once(')')?;
    from_third.split_whitespace().nth(20 - 3)?.parse().ok()
}

/// Releases the files that this process has inherited, other than its standard streams.
///
/// A descriptor with close-on-exec was opened by this program, and stays. Any other is pointed at
/// `/dev/null` and not closed, so that an owner could never reach another file through its number.
///
/// # Errors
/// The process has several threads, or its descriptors cannot be listed.
pub fn release_inherited_files() -> io::Result<()> {
    require_one_thread()?;
    let null = File::options().read(true).write(true).open("/dev/null")?;
    for entry in fs::read_dir("/proc/self/fd")? {
        let Ok(number @ 3..) = entry?.file_name().to_string_lossy().parse::<RawFd>() else {
            continue;
        };
        // SAFETY: the calls take integers, and every open descriptor stays open.
        let has_failed = unsafe {
            libc::fcntl(number, libc::F_GETFD) == 0
                && libc::dup3(null.as_raw_fd(), number, libc::O_CLOEXEC) < 0
        };
        if has_failed {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "it needs a real thread")]
    fn process_with_two_threads_is_refused_with_the_remedy() {
        let checked = std::thread::spawn(require_one_thread).join().unwrap();
        assert!(checked.unwrap_err().to_string().contains("#[tokio::main]"));
    }

    #[test]
    fn thread_count_is_found_after_a_name_with_parentheses() {
        let stat = "7 (a) b) R 1 7 7 0 -1 4194304 90 0 0 0 0 0 0 0 20 0 3 0 512";
        assert_eq!(thread_count(stat), Some(3));
    }
}
