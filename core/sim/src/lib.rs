//! A whole cluster in a test, under virtual time.
//!
//! [`run`] gives a future a world of its own: a thread with one runtime, time that goes on only when nothing else can, no
//! sockets, and an [`Env`](luthier_env::Env) seeded by a number. One seed gives one history. A [`Network`] puts latency,
//! loss and partitions between nodes, and [`digest`] tells two histories apart by what the store holds of them.
//!
//! ```
//! use luthier_sim::{Link, run};
//! use std::time::Duration;
//!
//! let dice = |seed| run(seed, async |world| {
//!     world.env.sleep(Duration::from_secs(86_400)).await; // a day, in no time
//!     world.env.rng("dice").below(1_000_000)
//! });
//! assert_eq!(dice(1), dice(1));
//! assert_ne!(dice(1), dice(2));
//! ```
//!
//! # Caveats
//! What a third-party crate takes from std's random hashing is not seeded. It does not show in Luthier's own crates, whose lints forbid
//! it; a history that must repeat to the byte beside foreign code runs in a process that replaces the C library's `getrandom`, as this
//! crate's own tests do.

mod digest;
mod network;
mod world;

pub use digest::digest;
pub use network::{Link, Network};
pub use world::{World, run, run_reporting_panics};
