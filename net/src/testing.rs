//! Contract tests for implementations of this crate's traits.
//!
//! Each trait has a module with a `Fixture`, which creates the implementation under test, and a
//! `test_cases()` function. Pass both to [`verify`]. A network plugin also has a strict level,
//! [`attach::verify_strict`].
//!
//! ```
//! use luthier_net::{Ipam, MemoryIpam, testing::{self, ipam}};
//! use std::sync::Arc;
//!
//! #[derive(Debug)]
//! struct Memory;
//! #[async_trait::async_trait]
//! impl ipam::Fixture for Memory {
//!     async fn open(&self) -> Arc<dyn Ipam> {
//!         Arc::new(MemoryIpam::new([ipam::NETWORK.parse().unwrap()]))
//!     }
//! }
//!
//! # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
//! testing::verify(ipam::test_cases(), &Memory).await.assert_passed();
//! # });
//! ```

pub mod attach;
pub mod ipam;
pub mod overlay;
pub mod policy;
pub mod service;

#[cfg(test)]
mod tests;

#[allow(deprecated)]
pub use crate::compat::testing::{Check, Clause, Miss, Outcome};
use luthier_env::contract::{Report, Status};

use std::{
    fmt,
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    task::Poll,
};

/// The future that runs one test case.
pub type TestFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Failure>> + Send + 'a>>;

/// The category of a test case.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Level {
    /// Behaviour that every caller relies on.
    Basic,
    /// Behaviour after a crash.
    Durable,
    /// Behaviour that an implementation may omit, if it documents that.
    Optional,
}

/// One contract test, which runs against a fixture of type `F`.
pub struct TestCase<F: ?Sized> {
    /// A short statement of the required behaviour.
    pub name: &'static str,
    /// The category of the test.
    pub level: Level,
    /// The function that runs the test.
    pub check: for<'a> fn(&'a F) -> TestFuture<'a>,
}

impl<F: ?Sized> TestCase<F> {
    const fn new(
        name: &'static str,
        level: Level,
        check: for<'a> fn(&'a F) -> TestFuture<'a>,
    ) -> Self {
        Self { name, level, check }
    }
}

impl<F: ?Sized> fmt::Debug for TestCase<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.level, self.name)
    }
}

/// The reason why a test case did not pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The implementation violated the contract, as the message describes.
    #[doc(alias = "Failed")]
    Broken(String),
    /// The fixture does not support the test.
    Skipped,
}

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Broken(error.to_string())
    }
}

/// The result of one test case.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TestResult {
    /// The name of the test case.
    pub name: &'static str,
    /// The category of the test case.
    pub level: Level,
    /// `Ok` if the test passed.
    pub result: Result<(), Failure>,
}

impl TestResult {
    /// Returns whether the test ran and failed.
    pub fn is_broken(&self) -> bool {
        matches!(self.result, Err(Failure::Broken(_)))
    }
}

impl fmt::Display for TestResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.result {
            Ok(()) => write!(f, "passed: {}", self.name),
            Err(Failure::Skipped) => write!(f, "skipped: {}", self.name),
            Err(Failure::Broken(why)) => write!(f, "FAILED: {}: {why}", self.name),
        }
    }
}

/// Runs `cases` in order against `fixture`, and returns their report. A panic fails its test.
pub async fn verify<F: ?Sized>(cases: &[TestCase<F>], fixture: &F) -> Report {
    let status = |result| match result {
        Ok(()) => Status::Passed,
        Err(Failure::Skipped) => Status::Skipped("not supported by the fixture".into()),
        Err(Failure::Broken(message)) => Status::Failed(message),
    };
    let results = run(cases, fixture).await.into_iter();
    results
        .map(|test| (test.name, status(test.result)))
        .collect()
}

/// Runs the test cases like [`verify`], and returns each result with its [`Level`].
pub async fn run<F: ?Sized>(test_cases: &[TestCase<F>], fixture: &F) -> Vec<TestResult> {
    let mut results = vec![];
    for case in test_cases {
        let mut check = (case.check)(fixture);
        let result = poll_fn(|cx| {
            let polled = catch_unwind(AssertUnwindSafe(|| check.as_mut().poll(cx)));
            polled.unwrap_or_else(|_| Poll::Ready(Err(Failure::Broken("the test panicked".into()))))
        });
        results.push(TestResult {
            name: case.name,
            level: case.level,
            result: result.await,
        });
    }
    results
}

fn ensure(condition: bool, message: impl FnOnce() -> String) -> Result<(), Failure> {
    if condition {
        Ok(())
    } else {
        Err(Failure::Broken(message()))
    }
}
