//! The measure of how far the controllers are behind.

use luthier_env::MonotonicTime;
use std::time::Duration;

/// The wait from which the controllers have a backlog.
const MIN_WAIT: Duration = Duration::from_millis(50);
/// A wait counts for its own length, within these bounds. The next may be measured much later:
/// keys with priority pass the backlog, and long reconciles take no key from the queue.
const MIN_LIFETIME: Duration = Duration::from_millis(500);
const MAX_LIFETIME: Duration = Duration::from_secs(2);
/// The time that a reconcile's computation takes with the work that it causes, as a multiple.
const LOAD_PER_COMPUTATION: u32 = 2;
const MAX_LOAD: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The time at which a key that joined the longest queue is expected to leave it.
    drained_at: MonotonicTime,
    expires_at: MonotonicTime,
    /// The time at which the recent computations no longer count as load.
    unloaded_at: MonotonicTime,
}

impl Backlog {
    /// Records that a key has waited for a worker.
    pub(super) fn record_wait(&mut self, wait: Duration, now: MonotonicTime) {
        if wait < MIN_WAIT {
            return;
        }
        if self.expires_at <= now {
            self.drained_at = now;
        }

        let lifetime = wait.clamp(MIN_LIFETIME, MAX_LIFETIME);
        self.drained_at = self.drained_at.max(now + wait);
        self.expires_at = self.expires_at.max(now + lifetime);
    }

    /// Records that a reconcile has computed for `time`. A loop receives no events meanwhile, so
    /// the changes of one large object wait before they reach its queue.
    pub(super) fn record_computation(&mut self, time: Duration, now: MonotonicTime) {
        let began_at = MonotonicTime(now.0.saturating_sub(time));
        let end = self.unloaded_at.max(began_at) + time * LOAD_PER_COMPUTATION;
        self.unloaded_at = end.min(now + MAX_LOAD);
        self.record_wait(self.unloaded_at - now, now);
    }

    /// Returns the longest current wait, or `None` if the controllers keep up.
    pub(super) fn wait(&self, now: MonotonicTime) -> Option<Duration> {
        (now < self.expires_at).then(|| MIN_WAIT.max(self.drained_at - now))
    }

    /// Returns the time at which the backlog ends, unless further keys wait.
    pub(super) fn expires_at(&self) -> MonotonicTime {
        self.expires_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_millis(millis))
    }

    #[test]
    fn short_queue_does_not_hide_a_long_one_which_counts_for_a_bounded_time() {
        let mut backlog = Backlog::default();
        backlog.record_wait(at(49).0, at(9000));
        assert_eq!(backlog.wait(at(9000)), None);

        backlog.record_wait(at(8000).0, at(9000));
        backlog.record_wait(at(60).0, at(10_000));
        assert_eq!(backlog.wait(at(10_000)), Some(at(7000).0));
        assert_eq!(backlog.wait(at(11_000)), None);

        backlog.record_wait(at(60).0, at(11_000));
        assert_eq!(backlog.wait(at(11_000)), Some(at(60).0));
    }

    #[test]
    fn computation_is_a_backlog_only_while_it_takes_most_of_the_time() {
        for (period, is_backlog) in [(25, false), (12, true)] {
            let mut backlog = Backlog::default();
            for step in 1..=1000 {
                backlog.record_computation(at(10).0, at(step * period));
            }
            assert_eq!(backlog.wait(at(1000 * period)).is_some(), is_backlog);
            assert_eq!(backlog.wait(at(1000 * period + 500)), None);
        }
    }
}
