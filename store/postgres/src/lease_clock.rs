//! The time that counts against leases.
//!
//! A holder can renew only while the database takes writes, and a server knows that it does only
//! from the entries that it sees. So the clock stops a second after the last entry. Once entries
//! come again, it waits for as long as it has stood, in which holders connect again.

use luthier_env::MonotonicTime;
use std::time::Duration;

/// The time after which a server appends an empty entry, if there are leases and no other entries.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
const MAX_SILENCE: Duration = Duration::from_secs(1);
const MAX_GRACE: Duration = Duration::from_secs(15);

/// A clock that never runs ahead of the real one.
#[derive(Debug)]
pub(crate) struct LeaseClock {
    /// The reading at `progressed_at`.
    reading: MonotonicTime,
    progressed_at: MonotonicTime,
    /// The end of the wait after the last silence.
    resumes_at: MonotonicTime,
}

impl LeaseClock {
    pub(crate) fn new(now: MonotonicTime) -> Self {
        Self {
            reading: now,
            progressed_at: now,
            resumes_at: now,
        }
    }

    pub(crate) fn read(&self, now: MonotonicTime) -> MonotonicTime {
        let start = self.progressed_at.max(self.resumes_at);
        let end = now.min(self.progressed_at + MAX_SILENCE);
        self.reading + (end.max(start) - start)
    }

    /// Notes that a renewal would have succeeded.
    pub(crate) fn note_progress(&mut self, now: MonotonicTime) {
        let stood = (now - self.progressed_at).saturating_sub(MAX_SILENCE);
        self.reading = self.read(now);
        self.progressed_at = now;
        self.resumes_at = self.resumes_at.max(now + stood.min(MAX_GRACE));
    }

    pub(crate) fn needs_heartbeat(&self, now: MonotonicTime) -> bool {
        now >= self.progressed_at + HEARTBEAT_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the milliseconds that have counted after entries at these intervals.
    fn counted(intervals_millis: &[u64]) -> u128 {
        let start = MonotonicTime(Duration::ZERO);
        let mut clock = LeaseClock::new(start);
        let mut now = start;
        for interval in intervals_millis {
            now = now + Duration::from_millis(*interval);
            clock.note_progress(now);
        }
        (clock.read(now) - start).as_millis()
    }

    #[test]
    fn outage_counts_as_one_second_and_is_followed_by_a_wait_of_its_length() {
        assert_eq!(counted(&[500, 1000, 500]), 2000);
        assert_eq!(counted(&[500, 60_000]), 1500);
        assert_eq!(counted(&[3000, 1000, 1000, 1000]), 2000);
    }

    #[test]
    fn repeated_stalls_delay_an_expiry_and_do_not_prevent_it() {
        let stall_in_five_seconds = [1300, 700, 1000, 1000, 1000];
        assert_eq!(counted(&stall_in_five_seconds.repeat(10)), 44_000);
    }
}
