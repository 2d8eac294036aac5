//! Returns the memory of a stopped server or worker to the system.
//!
//! glibc keeps freed blocks in the arena of the thread that allocated them. The next start runs on
//! other threads, so a program that restarts its cluster would grow until each arena has held one.

use luthier_env::Env;
use std::time::Duration;

/// The program's own tasks may fill the pool of blocking threads, and wait for the stop.
const MAX_WAIT: Duration = Duration::from_secs(2);

/// Releases the free pages of glibc's heap. Another allocator's memory is not affected.
pub(crate) async fn release_free_pages(env: &Env) {
    if env.is_simulated() || !cfg!(target_env = "gnu") {
        return;
    }
    if env.timeout(MAX_WAIT, env.blocking(trim)).await.is_err() {
        debug!("free memory will be released after the stop");
    }
}

fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[expect(unsafe_code, reason = "nix has no wrapper for malloc_trim")]
    // SAFETY: it takes an integer, and touches only free memory under the allocator's locks.
    unsafe {
        nix::libc::malloc_trim(0);
    }
}
