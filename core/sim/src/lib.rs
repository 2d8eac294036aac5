//! Deterministic simulation of a cluster in virtual time.
//!
//! [`run`] executes a test on a fresh thread with a single-threaded runtime, no sockets and a
//! seeded [`Env`](luthier_env::Env). Time advances only when all tasks are idle, and the seed
//! determines the whole history. A [`Network`] injects latency, loss and partitions between nodes,
//! and [`digest`] hashes a store's content to compare two runs.
//!
//! ```
//! use luthier_sim::run;
//! use std::time::Duration;
//!
//! let dice = |seed| run(seed, async |sim| {
//!     sim.env.sleep(Duration::from_secs(86_400)).await; // a day of virtual time
//!     sim.env.rng("dice").below(1_000_000)
//! });
//! assert_eq!(dice(1), dice(1));
//! assert_ne!(dice(1), dice(2));
//! ```
//!
//! A run fails if any task panics, if it does not end, and if its clock stands still.
//! [`Simulation`] sets these limits, and returns the [`Failure`] instead of panicking.
//!
//! # Caveats
//! Only tokio's clock and `Env` follow virtual time. `SystemTime::now` and `Timestamp::now` do so
//! only in a binary with `interpose!()`, which needs Linux.
//!
//! `tokio::select!` without `biased` is seeded only in a build with `--cfg tokio_unstable`, and
//! `futures::select!` never.
//!
//! The random hasher of std's `HashMap` is seeded only with `interpose!()`. Lints keep it out of
//! Luthier's crates, but third-party code may use it.

mod ambient;
mod compat;
mod digest;
mod failure;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[doc(hidden)]
pub mod interposition;
mod monitor;
mod network;
mod simulation;
mod watchdog;

#[allow(deprecated)]
pub use compat::World;
pub use digest::digest;
pub use failure::{Failure, FailureKind};
pub use network::{Link, LinkError, Network};
pub use simulation::{Sim, Simulation, run, run_reporting_panics};
