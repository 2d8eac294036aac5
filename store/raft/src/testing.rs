//! Deterministic simulation of whole clusters, and checkers for client histories.
//!
//! [`Simulation`] runs members, clients, watchers and faults under virtual time. The same seed
//! produces the same history. [`check`] verifies a [`History`] from any source, including a store
//! on a real network.
//!
//! ```
//! use luthier_store_raft::testing::{Simulation, check};
//!
//! let history = Simulation::new(7).with_operations(200).run();
//! let linearization = check(&history).unwrap_or_else(|e| panic!("{e}\n{history}"));
//! assert!(linearization.revisions() > 50);
//! ```
//!
//! # Checked properties
//!
//! - Transactions and ranges are linearizable: one total order explains every response and respects
//!   real-time order. An operation with an unknown outcome took effect at most once.
//! - A watch delivers every change to its keys once, in order, grouped by revision, and with
//!   correct previous values, also when it resumes on another member. Progress notifications cover
//!   only delivered changes.
//! - In a simulation, each member votes at most once per term, each term has at most one leader,
//!   nothing panics, no directory is corrupted, and the cluster recovers fully.
//!
//! # The course of a simulation
//!
//! A history has 20 rounds. In each, 25 operations start, a fault is injected, and 25 more
//! operations follow. Clients write, read and compact a few keys through any member, while watchers
//! move between members and resume. A small WAL makes checkpoints and snapshots frequent. Faults
//! overlap and last up to 2.5 s, or one in fifty up to 14 s, and one start in eight crashes again
//! during its recovery.
//!
//! The simulation does not cover leases, the quota, TCP, TLS, gRPC, slow disks or races between
//! threads.

mod elections;
mod history;
mod injected_bug;
mod linearizable;
mod model;
mod network;
mod simulation;
mod watches;

#[allow(deprecated)]
pub use crate::compat::testing::{Answer, Planted, Seen, Watched};
pub use history::{History, Observation, Operation, Request, Response, WatchHistory};
pub use injected_bug::InjectedBug;
pub use linearizable::{Linearization, Violation};
pub use network::SimulatedNetwork;
pub use simulation::{Fault, Simulation};

/// Verifies the operations and watches in `history`.
///
/// # Errors
///
/// A [`Violation`] if no correct store could have produced the history.
pub fn check(history: &History) -> Result<Linearization, Violation> {
    if let Some((at, failure)) = history.failures.first() {
        return Err(Violation(format!("at {at}, {failure}")));
    }
    let linearization = linearizable::check(history)?;
    watches::check(history, &linearization)?;
    Ok(linearization)
}

#[cfg(test)]
mod tests;
