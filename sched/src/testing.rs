//! What every [`Scheduler`](crate::Scheduler) must do, as functions that any implementation can be run through.
//!
//! ```
//! use luthier_sched::{FirstFit, testing};
//!
//! for outcome in testing::run(&|| Box::new(FirstFit)) {
//!     println!("{outcome}");
//!     assert!(outcome.result.is_ok(), "{outcome}");
//! }
//! ```

mod clauses;

use crate::Scheduler;
use std::{fmt, panic};

#[allow(deprecated)]
pub use crate::compat::testing::{Clause, Outcome, clauses};
pub use clauses::test_cases;

/// Makes a new scheduler each time it is called.
pub type Fixture<'a> = &'a dyn Fn() -> Box<dyn Scheduler>;

/// How much of the trait an implementation has.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Level {
    /// Without it pods are lost or nodes overrun.
    Basic,
    /// Pods that start together.
    Groups,
}

/// One thing that must hold.
#[derive(Copy, Clone, Debug)]
#[non_exhaustive]
pub struct TestCase {
    /// What must hold, in words.
    pub name: &'static str,
    /// Which part of the trait it is about.
    pub level: Level,
    /// Tries it: `Err` or a panic says what did not hold.
    pub check: fn(Fixture<'_>) -> Result<(), String>,
}

/// How one clause went.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TestResult {
    /// Which.
    pub clause: TestCase,
    /// What did not hold, if something did not.
    pub result: Result<(), String>,
}

impl fmt::Display for TestResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.result {
            Ok(()) => write!(f, "holds: {}", self.clause.name),
            Err(why) => write!(f, "BROKEN: {}: {why}", self.clause.name),
        }
    }
}

/// Runs every clause on schedulers that `make` gives.
pub fn run(make: Fixture<'_>) -> Vec<TestResult> {
    let outcome = |clause: TestCase| TestResult {
        clause,
        result: panic::catch_unwind(panic::AssertUnwindSafe(|| (clause.check)(make)))
            .unwrap_or_else(|_| Err("it panicked".into())),
    };
    test_cases().iter().copied().map(outcome).collect()
}

#[cfg(test)]
mod liars;
