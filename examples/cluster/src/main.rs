//! The `luthier` command, which runs a cluster or any of its components.
//!
//! [`Cli`] has every command, with the built-in store, scheduler, controllers, runtimes and
//! networks. This program adds only an allocator. To make your own, copy it and add parts, as
//! `examples/own-cluster` does.
//!
//! ```sh
//! cargo run --release -- up
//! ```

mod allocator;

use luthier::cluster::Cli;
use std::process::ExitCode;

fn main() -> ExitCode {
    Cli::new()
        .with_commit(option_env!("LUTHIER_COMMIT").unwrap_or("unknown"))
        .with_setup(|command| {
            // SAFETY: `Cli` calls this before it starts a thread, and `main` has started none.
            #[expect(unsafe_code, reason = "the allocator's flag is not synchronized")]
            unsafe {
                allocator::switch(command);
            }
        })
        .with_task(allocator::release_free_memory)
        .run()
}
