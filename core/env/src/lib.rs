//! The environment of a Luthier component: clock, random numbers, tasks, disk and cancellation.
//!
//! Components never read the system clock, draw random numbers or spawn tasks directly. They use an
//! [`Env`], so the same code runs in production ([`Env::real`]) and in a deterministic simulation
//! ([`Env::simulated`]), where the seed determines the whole history.
//!
//! ```
//! use luthier_env::Env;
//! use std::time::Duration;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time()
//! #     .start_paused(true).build().unwrap().block_on(async {
//! let env = Env::simulated(7);
//! env.sleep(Duration::from_secs(3600)).await; // returns immediately under paused time
//! assert_eq!(env.now().0, Duration::from_secs(3600));
//! assert_eq!(env.rng("dice").below(6), Env::simulated(7).rng("dice").below(6));
//! # });
//! ```
//!
//! Each node also has a [`Health`] registry. Components report persistent failures to a [`Check`],
//! which logs them and fails the node's health endpoints. A [`Backoff`] spaces their retries.
//! A [`Message`] names settings by [`Term`]s, which a program can display as its own flags.
//!
//! # Invariants
//! - Random streams are never shared, so an added draw affects no other stream. A simulation forks
//!   them by name, and in real time no two are equal.
//! - [`Env::kill`] aborts exactly the tasks of one node, each at its current await point.
//! - This crate depends on no other Luthier crate.
//!
//! # Caveats
//! Simulated time is tokio's paused time. [`Env::simulated`] needs a single-threaded runtime that
//! starts paused, like the one above or the one `luthier-sim` creates. On any other runtime, sleeps
//! take real time.

mod backoff;
mod cancel;
mod clock;
mod compat;
pub mod contract;
mod disk;
mod error;
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub mod forking;
mod format_version;
mod hash;
mod health;
#[cfg(target_os = "linux")]
mod linux;
mod open_files;
mod os;
mod panics;
mod remedy;
mod rights;
mod rng;
mod search_path;
mod source_queue;
mod sync;
mod tasks;
mod text;
mod time_slice;
mod uptime;

pub use backoff::Backoff;
pub use cancel::Cancel;
pub use clock::{Clock, MonotonicTime, SkewedClock, SystemClock, VirtualClock, WallTime};
#[allow(deprecated)]
pub use compat::{Gone, Mono, Skewed, Wall};
pub use disk::{
    AtomicFile, Disk, DiskFile, DiskLock, MemoryDisk, RealDisk, replace_disk_file, replace_file,
    replace_file_unsynced,
};
pub use error::error_chain;
pub use hash::{HashMap, HashSet};
pub use health::{Check, CheckMetrics, Health, Impact};
pub use panics::{first_panic, observe_panics};
pub use remedy::{Message, Remedy, Term, set_term_texts};
pub use rng::Rng;
pub use tasks::{Elapsed, Env, Task, TaskError};
pub use text::decode_text;

// Shared by Luthier's crates, and no part of the public API.
#[doc(hidden)]
pub use {
    cancel::CancelOnDrop,
    format_version::refuse_newer_format,
    open_files::max_open_files,
    os::Os,
    rights::{MissingRight, Right, Rights},
    search_path::program_candidates,
    source_queue::SourceQueue,
    sync::lock,
    text::hex,
    time_slice::TimeSlice,
    uptime::uptime,
};

// A module, because rustdoc would copy all of a re-exported tokio into the facade's pages.
#[doc(hidden)]
pub mod __tokio {
    pub use tokio::select;
}

/// A biased `tokio::select!`: polls its branches in source order, so every run is deterministic.
#[macro_export]
macro_rules! select {
    ($($t:tt)*) => { $crate::__tokio::select! { biased; $($t)* } };
}
