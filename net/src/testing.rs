//! What every implementation of this crate's traits must do, as functions that any of them can be run through.
//!
//! Each trait has a module with its `Fixture`, which makes what is tested, and its `test_cases()`.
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
//! for outcome in testing::run(ipam::test_cases(), &Memory).await {
//!     println!("{outcome}");
//!     assert!(!outcome.is_broken(), "{outcome}");
//! }
//! # });
//! ```

pub mod attach;
pub mod ipam;
pub mod overlay;
pub mod policy;
pub mod service;

#[cfg(test)]
mod liars;

#[allow(deprecated)]
pub use crate::compat::testing::{Check, Clause, Miss, Outcome};

use std::{
    fmt,
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    task::Poll,
};

/// What a clause returns: whether it holds.
pub type TestFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Failure>> + Send + 'a>>;

/// How much of a trait an implementation has.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Level {
    /// What everyone relies on.
    Basic,
    /// What holds after a crash.
    Durable,
    /// What an implementation may leave out, if it says so.
    Optional,
}

/// One thing that must hold, of something that the fixture `F` makes.
pub struct TestCase<F: ?Sized> {
    /// What must hold, in words.
    pub name: &'static str,
    /// What kind of demand it is.
    pub level: Level,
    /// Tries it.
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

/// Why a clause was not seen to hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// It does not hold.
    Broken(String),
    /// The fixture cannot try it.
    Skipped,
}

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Broken(error.to_string())
    }
}

/// How one clause went.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TestResult {
    /// What must hold.
    pub name: &'static str,
    /// What kind of demand it is.
    pub level: Level,
    /// Whether it does.
    pub result: Result<(), Failure>,
}

impl TestResult {
    /// Whether it was tried and does not hold.
    pub fn is_broken(&self) -> bool {
        matches!(self.result, Err(Failure::Broken(_)))
    }
}

impl fmt::Display for TestResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.result {
            Ok(()) => write!(f, "holds: {}", self.name),
            Err(Failure::Skipped) => write!(f, "not tried: {}", self.name),
            Err(Failure::Broken(why)) => write!(f, "BROKEN: {}: {why}", self.name),
        }
    }
}

/// Runs `test_cases` one after another on what `fixture` makes.
pub async fn run<F: ?Sized>(test_cases: &[TestCase<F>], fixture: &F) -> Vec<TestResult> {
    let mut outcomes = vec![];
    for clause in test_cases {
        let mut check = (clause.check)(fixture);
        let result = poll_fn(|cx| {
            let polled = catch_unwind(AssertUnwindSafe(|| check.as_mut().poll(cx)));
            polled.unwrap_or_else(|_| Poll::Ready(Err(Failure::Broken("it panicked".into()))))
        });
        outcomes.push(TestResult {
            name: clause.name,
            level: clause.level,
            result: result.await,
        });
    }
    outcomes
}

fn must(holds: bool, what: impl FnOnce() -> String) -> Result<(), Failure> {
    if holds {
        Ok(())
    } else {
        Err(Failure::Broken(what()))
    }
}
