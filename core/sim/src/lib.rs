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
//! # Caveats
//! The random hasher of std's `HashMap` is not seeded. Lints keep it out of Luthier's crates, but
//! third-party code may use it. To reproduce a history byte for byte with such code, run it in a
//! process that replaces the C library's `getrandom`.

mod compat;
mod digest;
mod network;
mod simulation;

#[allow(deprecated)]
pub use compat::World;
pub use digest::digest;
pub use network::{Link, Network};
pub use simulation::{Sim, run, run_reporting_panics};
