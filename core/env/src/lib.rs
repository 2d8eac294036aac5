//! What every part of Luthier takes from outside: time, chance, tasks, cancellation.
//!
//! Nothing in Luthier reads a clock, draws a random number or spawns a task by itself. It asks its [`Env`], and so
//! the same code runs in production ([`Env::real`]) and in a simulation ([`Env::simulated`]), where one seed gives one history.
//!
//! ```
//! use luthier_env::Env;
//! use std::time::Duration;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(async {
//! let env = Env::simulated(7);
//! env.sleep(Duration::from_secs(3600)).await; // an hour that costs nothing under paused time
//! assert_eq!(env.now().0, Duration::from_secs(3600));
//! assert_eq!(env.rng("dice").below(6), Env::simulated(7).rng("dice").below(6));
//! # });
//! ```
//!
//! Each node also has a [`Health`]: its parts report what keeps failing to a [`Check`], which logs
//! it and fails the node's health endpoints.
//!
//! # Invariants
//! - Streams of chance are forked by name, never shared: a draw added in one place changes no other.
//! - [`Env::kill`] ends exactly the tasks of one node, at the await where each stands.
//! - This crate knows no other crate of Luthier.
//!
//! # Caveats
//! Simulated time is tokio's paused time: [`Env::simulated`] wants a runtime of one thread that starts paused, as above and as
//! `luthier-sim` makes it. On any other its hours are real ones.

mod background;
mod cancel;
mod clock;
pub mod contract;
mod disk;
mod hash;
mod health;
#[cfg(target_os = "linux")]
mod linux;
mod panics;
mod rng;
mod tasks;

pub use cancel::Cancel;
pub use clock::{Clock, Mono, Skewed, SystemClock, VirtualClock, Wall};
pub use disk::{Disk, DiskFile, DiskLock, MemoryDisk, RealDisk, replace_file};
pub use hash::{HashMap, HashSet};
pub use health::{Check, Health, Impact};
pub use panics::first_panic;
pub use rng::Rng;
pub use tasks::{Elapsed, Env, Gone, Task};

#[doc(hidden)]
pub use tokio as __tokio;

/// `tokio::select!` that polls its branches in the order they are written, and so the same way in every run.
#[macro_export]
macro_rules! select {
    ($($t:tt)*) => { $crate::__tokio::select! { biased; $($t)* } };
}
