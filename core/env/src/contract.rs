//! The result of a contract kit.
//!
//! Each trait crate has a `testing::verify` function that runs its contract tests against a
//! fixture and returns a [`Report`].

use std::fmt;

/// The result of one contract test.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Status {
    /// The implementation behaved as the contract requires.
    Passed,
    /// The test needs an optional feature that the implementation does not offer.
    Skipped(String),
    /// The implementation violated the contract, as the message describes.
    Failed(String),
}

/// The results of all tests of a contract, in the order in which they ran.
///
/// ```
/// use luthier_env::contract::{Report, Status};
///
/// let report = Report::from_iter([
///     ("put_then_get", Status::Passed),
///     ("lease_expires", Status::Skipped("leases".to_owned())),
/// ]);
/// report.assert_passed();
/// assert_eq!(report.to_string(), "passed: put_then_get\nskipped: lease_expires: leases\n");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use = "a failed contract test is only reported here"]
pub struct Report {
    results: Vec<(&'static str, Status)>,
}

impl Report {
    /// Returns the name and status of each test.
    pub fn results(&self) -> &[(&'static str, Status)] {
        &self.results
    }

    /// Returns whether no test failed.
    pub fn passed(&self) -> bool {
        let is_failure = |(_, status): &(_, Status)| matches!(status, Status::Failed(_));
        !self.results.iter().any(is_failure)
    }

    /// Asserts that no test failed.
    ///
    /// # Panics
    ///
    /// With the whole report, if a test failed.
    #[track_caller]
    pub fn assert_passed(&self) {
        assert!(self.passed(), "the contract is violated:\n{self}");
    }
}

impl FromIterator<(&'static str, Status)> for Report {
    fn from_iter<I: IntoIterator<Item = (&'static str, Status)>>(results: I) -> Self {
        Self {
            results: results.into_iter().collect(),
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.results
            .iter()
            .try_for_each(|(name, status)| match status {
                Status::Passed => writeln!(f, "passed: {name}"),
                Status::Skipped(reason) => writeln!(f, "skipped: {name}: {reason}"),
                Status::Failed(message) => writeln!(f, "FAILED: {name}: {message}"),
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "FAILED: watch: an event is missing")]
    fn report_with_a_failure_panics_and_names_it() {
        let failure = Status::Failed("an event is missing".to_owned());
        Report::from_iter([("get", Status::Passed), ("watch", failure)]).assert_passed();
    }
}
