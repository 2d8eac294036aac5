//! The pace of a run's clock, and the waits that follow from it.

use std::{num::NonZero, thread, time::Duration};

/// A wait in real time is shorter than the same wait in virtual time by this factor.
const SHORTENING: u32 = 20;
/// A wait of this length allows for a program's longest backoff.
const LONG_WAIT: Duration = Duration::from_secs(600);
/// A run in real time mostly sleeps, but each has a cluster and a program in memory.
const RUNS_PER_PROCESSOR: usize = 12;
const MAX_DEFAULT_RUNS: usize = 32;

/// The relation between a run's clock and the machine's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Pace {
    /// The clock jumps whenever everything waits.
    #[default]
    Virtual,
    /// The clock is no faster than the machine's while a program runs.
    Real {
        /// The longest pause after which a program is still expected to act.
        patience: Duration,
    },
}

impl Pace {
    pub(crate) fn is_real(self) -> bool {
        self != Self::Virtual
    }

    /// Converts a wait that was chosen for virtual time.
    pub(crate) fn shorten(self, wait: Duration) -> Duration {
        match self {
            Self::Virtual => wait,
            Self::Real { patience } if wait >= LONG_WAIT => patience,
            Self::Real { patience } => patience.min(wait / SHORTENING),
        }
    }

    /// Returns the number of runs in parallel that suits this machine.
    pub(crate) fn default_threads(self) -> usize {
        let processors = thread::available_parallelism().map_or(1, NonZero::get);
        match self {
            Self::Virtual => processors,
            Self::Real { .. } => MAX_DEFAULT_RUNS.min(processors * RUNS_PER_PROCESSOR),
        }
    }
}
