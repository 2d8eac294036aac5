//! Returns the memory of a stopped server or worker to the system.
//!
//! glibc keeps freed blocks in the arena of the thread that allocated them. The next start runs on
//! other threads, so a program that restarts its cluster would grow until each arena has held one.

use luthier_env::Env;

/// Releases the free pages of glibc's heap. Another allocator's memory is not affected.
pub(crate) async fn release_free_pages(env: &Env) {
    if env.is_simulated() {
        return;
    }
    if let Err(error) = env.blocking(trim).await {
        debug!("free memory was not released: {error}");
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
