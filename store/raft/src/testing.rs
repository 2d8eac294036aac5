//! Whole clusters of the store under virtual time, and checkers that judge what their clients saw.
//!
//! [`Simulation`] runs members, clients, watchers and faults from one seed; the same seed gives the same history. [`check`] judges a
//! [`History`], which may come from anywhere: a store over a real network too.
//!
//! ```
//! use luthier_store_raft::testing::{Simulation, check};
//!
//! let history = Simulation::new(7).with_operations(200).run();
//! let linearization = check(&history).unwrap_or_else(|e| panic!("{e}\n{history}"));
//! assert!(linearization.revisions() > 50);
//! ```
//!
//! # What is judged
//! - Transactions and ranges: there is one order of all of them that fits every answer, in which none comes before another that
//!   had ended when it began. Those of unknown outcome happened once or never.
//! - Watches: every change of their keys once, in order, all of one revision together, with the right previous values, across
//!   resumptions at other members; and progress only over what was told.
//! - In a simulation also: one vote a member and one leader in each term, no panic, no damaged directory, and a full recovery.
//!
//! `docs/store-testing.md` in the repository has the rest.

mod elections;
mod history;
mod linearizable;
mod model;
mod network;
mod planted;
mod simulation;
mod watches;

#[allow(deprecated)]
pub use crate::compat::testing::{Answer, Planted, Seen, Watched};
pub use history::{History, Observation, Operation, Request, Response, WatchHistory};
pub use linearizable::{Linearization, Violation};
pub use network::SimulatedNetwork;
pub use planted::InjectedBug;
pub use simulation::{Fault, Simulation};

/// Judges what clients and watchers saw.
///
/// # Errors
/// What cannot have happened in a store that keeps its promises.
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
