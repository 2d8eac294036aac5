//! A prototype for states larger than memory: keys in memory, values in redb by revision.
//!
//! [`ColdState`] answers as [`luthier_store::State`] does, for the commands that it takes. A commit is durable by one append to the
//! [`Log`] and one fdatasync. The [`Flusher`] moves values to redb afterwards, one segment of the log at a time.
//!
//! The design, the figures and the limits are in `docs/store-beyond-memory.md`; `cargo xtask bench cold-values` measures.
//!
//! # Invariants
//! - A commit neither reads nor writes redb.
//! - redb holds the state as of the end of one segment, and the log has all later segments.
//! - A value stays in memory until redb has it.

mod backend;
mod index;
mod log;
mod state;

pub use backend::Flusher;
pub use log::Log;
pub use state::{ColdState, Options};
