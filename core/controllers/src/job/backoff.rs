//! The delay before a failed pod is replaced.
//!
//! Source: `pkg/controller/job/backoff_utils.go`.

use crate::time::add_seconds;
use jiff::Timestamp;
use std::time::Duration;

const DELAYS: luthier_env::Backoff =
    luthier_env::Backoff::new(Duration::from_secs(10), Duration::from_secs(600));
/// The number of failures at which the delay has reached its maximum.
const MAX_FAILURES: usize = 7;

/// The failures of a Job's pods since its last success. Deleted pods leave no other record.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backoff {
    last_success: Option<Timestamp>,
    /// Each failed pod's finish time and UID, oldest first.
    failures: Vec<(Timestamp, String)>,
}

impl Backoff {
    pub(crate) fn succeeded(&mut self, at: Timestamp) {
        self.last_success = self.last_success.max(Some(at));
        self.failures.retain(|(failed, _)| *failed > at);
    }

    /// Records a failure. Recording the same pod again has no effect.
    pub(crate) fn failed(&mut self, uid: &str, at: Timestamp) {
        if Some(at) > self.last_success && self.failures.iter().all(|(_, known)| known != uid) {
            self.failures.push((at, uid.to_owned()));
            self.failures.sort();
            self.failures
                .drain(..self.failures.len().saturating_sub(MAX_FAILURES));
        }
    }

    /// Returns the time before which no pod is created.
    pub(crate) fn ends(&self) -> Option<Timestamp> {
        Some(delay_end(self.failures.last()?.0, self.failures.len()))
    }
}

/// Returns when the delay ends after `failures` in a row, the last of them at `last`.
pub(crate) fn delay_end(last: Timestamp, failures: usize) -> Timestamp {
    let doublings = failures.clamp(1, MAX_FAILURES) - 1;
    add_seconds(last, DELAYS.nth(doublings as u32).as_secs() as i64)
}
