//! The reason why a simulation failed.

use std::{fmt, time::Duration};

/// The cause of a failed simulation, with the seed that reproduces it.
#[derive(Clone, Debug)]
pub struct Failure {
    pub(crate) seed: u64,
    pub(crate) kind: FailureKind,
    pub(crate) message: String,
    pub(crate) elapsed: Duration,
}

/// The category of a [`Failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FailureKind {
    /// The history or one of its tasks panicked.
    Panic,
    /// The history did not end within the limit of virtual time.
    TimeLimit,
    /// Virtual time stopped advancing.
    Stall,
    /// A link was changed for a node that no traffic uses, so the fault had no effect.
    UnusedNode,
    /// A task used a socket or looked up a host, in a binary with `interpose!()`.
    Socket,
}

impl Failure {
    /// Returns the seed of the simulation.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the category.
    pub fn kind(&self) -> FailureKind {
        self.kind
    }

    /// Returns the cause, without the seed.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Returns the virtual time from the start of the simulation to the failure.
    pub fn elapsed(&self) -> Duration {
        self.elapsed
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "simulation failed with seed {} after {:?} of virtual time: {}",
            self.seed, self.elapsed, self.message
        )
    }
}

impl std::error::Error for Failure {}
