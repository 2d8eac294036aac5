//! Contract tests for implementations of [`Scheduler`].
//!
//! Pass [`verify`] a function that creates the scheduler under test.
//!
//! ```
//! use luthier_sched::{FirstFit, testing};
//!
//! testing::verify(&|| Box::new(FirstFit)).assert_passed();
//! ```

mod cases;

use crate::Scheduler;
use luthier_env::contract::{Report, Status};
use std::{fmt, panic};

#[allow(deprecated)]
pub use crate::compat::testing::{Clause, Outcome, clauses};
pub use cases::test_cases;

/// A function that returns a new scheduler on each call.
pub type Fixture<'a> = &'a dyn Fn() -> Box<dyn Scheduler>;

/// The part of the trait that a test case covers.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Level {
    /// Required behaviour, without which pods are lost or nodes are overcommitted.
    Basic,
    /// Gang scheduling.
    Groups,
}

/// One test of the contract.
#[derive(Copy, Clone, Debug)]
#[non_exhaustive]
pub struct TestCase {
    /// The requirement, as a sentence.
    pub name: &'static str,
    /// The part of the trait that the test covers.
    pub level: Level,
    /// Runs the test. An `Err` or a panic describes the violation.
    pub check: fn(Fixture<'_>) -> Result<(), String>,
}

/// The result of one [`TestCase`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TestResult {
    /// The test case that ran.
    #[doc(alias = "test_case")]
    pub clause: TestCase,
    /// The violation, if the test failed.
    pub result: Result<(), String>,
}

impl fmt::Display for TestResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.result {
            Ok(()) => write!(f, "passed: {}", self.clause.name),
            Err(why) => write!(f, "FAILED: {}: {why}", self.clause.name),
        }
    }
}

/// Runs all contract tests against schedulers that `fixture` creates.
pub fn verify(fixture: Fixture<'_>) -> Report {
    let status =
        |result: Result<(), String>| result.map_or_else(Status::Failed, |()| Status::Passed);
    let results = run(fixture).into_iter();
    results.map(|r| (r.clause.name, status(r.result))).collect()
}

/// Runs every test case, like [`verify`], and returns each result with its [`TestCase`].
pub fn run(fixture: Fixture<'_>) -> Vec<TestResult> {
    let run_case = |clause: TestCase| TestResult {
        clause,
        result: panic::catch_unwind(panic::AssertUnwindSafe(|| (clause.check)(fixture)))
            .unwrap_or_else(|_| Err("the scheduler or the test panicked".into())),
    };
    test_cases().iter().copied().map(run_case).collect()
}

#[cfg(test)]
mod contract_tests;
