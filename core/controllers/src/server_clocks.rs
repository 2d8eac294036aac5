//! The time for acts that cannot be undone, such as a deletion after an expiry.
//!
//! Such an act waits until its time has passed on the clock of every server. Kubernetes has no
//! such rule. It is the commit wait of Spanner's TrueTime, with the servers' clocks as the bounds.

use crate::time::until;
use jiff::Timestamp;
use luthier_env::WallTime;
use std::{fmt, ops::RangeInclusive, sync::Arc, time::Duration};

/// The longest wait while only some clocks have passed a time, since the others may be set.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The wall clocks of the cluster's servers.
#[derive(Clone)]
pub(crate) struct ServerClocks(Arc<dyn Fn() -> Option<RangeInclusive<WallTime>> + Send + Sync>);

impl ServerClocks {
    pub(crate) fn new(
        read: impl Fn() -> Option<RangeInclusive<WallTime>> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(read))
    }

    /// Reads the clocks. One that is unknown may have any time.
    pub(crate) fn read(&self) -> ClockRange {
        self.read_known().unwrap_or(ClockRange {
            earliest: Timestamp::MIN,
            latest: Timestamp::MAX,
        })
    }

    /// Reads the clocks, or returns `None` while one is unknown.
    pub(crate) fn read_known(&self) -> Option<ClockRange> {
        let range = (self.0)()?;
        let (earliest, latest) = range.into_inner();
        Some(ClockRange {
            earliest: luthier_kube::time(earliest.min(latest)).0,
            latest: luthier_kube::time(earliest.max(latest)).0,
        })
    }
}

impl fmt::Debug for ServerClocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerClocks").finish_non_exhaustive()
    }
}

/// One reading of all clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockRange {
    pub(crate) earliest: Timestamp,
    pub(crate) latest: Timestamp,
}

impl ClockRange {
    /// Returns how long to wait before the next reading, or `None` once `at` has passed on every
    /// clock.
    pub(crate) fn until(self, at: Timestamp) -> Option<Duration> {
        let until_last = until(at, self.earliest)?;
        Some(until(at, self.latest).unwrap_or(until_last.min(RECHECK_INTERVAL)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::at;

    #[test]
    fn wait_lasts_until_the_first_clock_is_due_and_is_then_short() {
        let clocks = ClockRange {
            earliest: at(0),
            latest: at(100),
        };
        let waits = [0, 3, 100, 160].map(|due| clocks.until(at(due)).map(|it| it.as_secs()));
        assert_eq!(waits, [None, Some(3), Some(10), Some(60)]);
    }

    #[test]
    fn no_time_has_passed_while_a_clock_is_unknown() {
        let unknown = ServerClocks::new(|| None).read();
        assert_eq!(unknown.until(at(0)), Some(RECHECK_INTERVAL));
    }
}
