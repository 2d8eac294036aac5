//! The pace of a run's clock, and the waits that follow from it.

use futures::future::BoxFuture;
use luthier_env::{Clock, Env, MonotonicTime, SystemClock, WallTime};
use std::{num::NonZero, sync::Arc, thread, time::Duration};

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

/// A clock whose time of day is never behind the machine's, however long the run has waited for a
/// processor. Otherwise a certificate that a program has just issued would not be valid yet.
#[derive(Debug)]
struct PresentClock {
    run: Arc<dyn Clock>,
    machine: SystemClock,
}

impl Pace {
    /// Returns the clock that a cluster needs in place of that of `env`, if any.
    pub(crate) fn clock(self, env: &Env) -> Option<Arc<dyn Clock>> {
        if !self.is_real() {
            return None;
        }
        Some(Arc::new(PresentClock {
            run: env.clock().clone(),
            machine: SystemClock::new(),
        }))
    }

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

impl Clock for PresentClock {
    fn now(&self) -> MonotonicTime {
        self.run.now()
    }

    fn wall(&self) -> WallTime {
        self.run.wall().max(self.machine.wall())
    }

    fn sleep_until(&self, at: MonotonicTime) -> BoxFuture<'static, ()> {
        self.run.sleep_until(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn time_of_day_in_real_time_is_not_behind_the_machine() {
        let behind = Env::simulated_at(1, WallTime(0));
        let pace = Pace::Real {
            patience: LONG_WAIT,
        };
        let earlier = SystemClock::new().wall();
        assert!(pace.clock(&behind).unwrap().wall() >= earlier);
    }
}
