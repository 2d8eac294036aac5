//! The point at which a copy of the test's program becomes a process of the node.

use super::keeper;
use nix::sys::signal::{SigHandler, Signal, signal};
use std::{
    env, io,
    os::unix::ffi::OsStrExt,
    sync::atomic::{AtomicBool, Ordering},
};

/// The start of the `argv[0]` of each process that a node makes of its own program.
const ROLE_PREFIX: &[u8] = b"luthier-";

/// Whether a copy of this program would reach [`run_node_if_asked`], and not run the tests.
static HAS_ENTRY_POINT: AtomicBool = AtomicBool::new(false);

/// Lets this test binary start clusters [`with_containers`](crate::Builder::with_containers). Write
/// it once in the binary, outside any function. It needs Linux with glibc.
///
/// The node and its pods' shims are copies of the binary. The macro adds a constructor by which
/// those take up their role before `main`. In the test's own process it only sets a flag.
#[macro_export]
macro_rules! enable_containers {
    () => {
        const _: () = {
            // After the constructor that gives std the arguments (00099), and before those of
            // other crates, which may start threads.
            #[used]
            #[unsafe(link_section = ".init_array.00200")]
            static ENTRY: extern "C" fn() = $crate::run_before_main;
        };
    };
}

/// The constructor of [`enable_containers!`].
#[doc(hidden)]
pub extern "C" fn run_before_main() {
    // Only glibc passes the arguments to constructors.
    let Some(name) = env::args_os().next() else {
        return;
    };
    if name.as_bytes().starts_with(ROLE_PREFIX) {
        // Rust's runtime does the same before `main`, and the roles rely on it.
        // SAFETY: no handler is installed.
        #[expect(unsafe_code, reason = "there is no safe way to ignore a signal")]
        let _ = unsafe { signal(Signal::SIGPIPE, SigHandler::SigIgn) };
    }

    luthier_rootless::run_if_asked();
    luthier_runtime_oci::run_if_asked();
    run_node_if_asked();
}

/// Runs a test cluster's node and exits, if this process was started as one. A program with a
/// `main` of its own calls it after `luthier::run_if_asked`, in place of [`enable_containers!`].
#[doc(hidden)]
pub fn run_node_if_asked() {
    let mut args = env::args_os();
    if args.next().is_some_and(|name| name == keeper::NAME) {
        keeper::run(args);
    }
    HAS_ENTRY_POINT.store(true, Ordering::Relaxed);
}

pub(super) fn check() -> io::Result<()> {
    if HAS_ENTRY_POINT.load(Ordering::Relaxed) {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::Unsupported,
        "with_containers() needs the line `luthier::testing::enable_containers!();` in the test \
         binary, and Linux with glibc",
    ))
}
