//! Contract tests for implementations of [`Scheduler`].
//!
//! Pass [`verify_strict`] a function that creates the scheduler under test. [`verify`] runs only
//! the basic level. Neither requires a policy, such as respect for taints or selectors.
//!
//! ```
//! use luthier_sched::{FirstFit, testing};
//!
//! testing::verify_strict(&|| Box::new(FirstFit)).assert_passed();
//! ```

mod cases;
mod strict;

use crate::Scheduler;
use luthier_env::contract::{Report, Status};
use std::{fmt, panic};

#[allow(deprecated)]
pub use crate::compat::testing::{Clause, Outcome, clauses};
pub use cases::test_cases;
pub use strict::strict_test_cases;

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

/// Runs the basic level of the contract. Prefer [`verify_strict`].
pub fn verify(fixture: Fixture<'_>) -> Report {
    verify_cases(test_cases(), fixture)
}

/// Runs the strict level of the contract: the basic level, and what the scheduling loops of a
/// cluster and of the orchestrator rely on beyond it. It gains tests when they come to rely on more.
pub fn verify_strict(fixture: Fixture<'_>) -> Report {
    verify_cases(strict_test_cases(), fixture)
}

fn verify_cases(cases: &[TestCase], fixture: Fixture<'_>) -> Report {
    let status =
        |result: Result<(), String>| result.map_or_else(Status::Failed, |()| Status::Passed);
    let results = run_cases(cases, fixture).into_iter();
    results.map(|r| (r.clause.name, status(r.result))).collect()
}

/// Runs the basic level, like [`verify`], and returns each result with its [`TestCase`].
pub fn run(fixture: Fixture<'_>) -> Vec<TestResult> {
    run_cases(test_cases(), fixture)
}

fn run_cases(cases: &[TestCase], fixture: Fixture<'_>) -> Vec<TestResult> {
    let run_case = |clause: TestCase| TestResult {
        clause,
        result: panic::catch_unwind(panic::AssertUnwindSafe(|| (clause.check)(fixture)))
            .unwrap_or_else(|_| Err("the scheduler or the test panicked".into())),
    };
    cases.iter().copied().map(run_case).collect()
}

#[cfg(test)]
mod contract_tests;
