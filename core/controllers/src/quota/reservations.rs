//! The usage that admission has charged for objects which the caches do not have yet.
//!
//! Admission adds an object's usage to the quota before it stores the object. A recount in between
//! would undo that, and let further objects in over the limit. Each increase is therefore reserved
//! until as much usage has arrived in the caches, or until it expires because its request failed.

use luthier_env::MonotonicTime;
use std::time::Duration;

/// The time that an admitted object has to reach this controller's caches.
const RESERVATION_TIME: Duration = Duration::from_secs(2);

/// The reservations for one resource of one quota. Amounts are in billionths.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// The usage in the status, as last read or written.
    stored: Option<i128>,
    /// The charges that wait for an object, oldest first.
    charges: Vec<Entry>,
    /// The objects that wait for their charge, because the cache of quotas lags.
    arrivals: Vec<Entry>,
}

#[derive(Debug)]
struct Entry {
    amount: i128,
    expires_at: MonotonicTime,
}

impl Reservations {
    /// Returns the usage to report. `stored` is that in the status, `counted` that of the cached
    /// objects, and `arrived` what they have added since the last call, regardless of deletions.
    pub(super) fn settle(
        &mut self,
        stored: i128,
        counted: i128,
        arrived: i128,
        now: MonotonicTime,
    ) -> i128 {
        // To a new leader, all usage without an object may be a recent charge.
        let charged = stored.saturating_sub(self.stored.replace(stored).unwrap_or(counted));
        let expires_at = now + RESERVATION_TIME;
        for (entries, amount) in [(&mut self.charges, charged), (&mut self.arrivals, arrived)] {
            entries.retain(|entry| now < entry.expires_at);
            if amount > 0 {
                entries.push(Entry { amount, expires_at });
            }
        }

        // The newest go first. Otherwise each object would settle the charge of a failed request
        // and leave its own, so that steady traffic would renew that reservation for ever.
        while let Some((charge, arrival)) = self.charges.last_mut().zip(self.arrivals.last_mut()) {
            let matched = charge.amount.min(arrival.amount);
            charge.amount -= matched;
            arrival.amount -= matched;
            self.charges.pop_if(|entry| entry.amount == 0);
            self.arrivals.pop_if(|entry| entry.amount == 0);
        }

        // An object may be counted before its arrival is reported, and must not be charged twice.
        let reserved = self.charges.iter().map(|entry| entry.amount);
        let total = reserved.fold(counted, i128::saturating_add);
        total.min(stored.max(counted))
    }

    /// Records a write of the status. It had no conflict, so no earlier charge is still unseen.
    pub(super) fn record_write(&mut self, usage: i128) {
        self.stored = Some(usage);
        self.arrivals.clear();
    }

    pub(super) fn next_expiry(&self) -> Option<MonotonicTime> {
        self.charges.first().map(|entry| entry.expires_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks steps of half a second, each with the stored, counted, arrived and reported usage.
    fn check(steps: &[[i128; 4]]) {
        let mut reservations = Reservations::default();
        for (step, &[stored, counted, arrived, expected]) in (0u32..).zip(steps) {
            let now = MonotonicTime(Duration::from_millis(500) * step);
            let usage = reservations.settle(stored, counted, arrived, now);
            assert_eq!(usage, expected, "step {step}");
            if usage != stored {
                reservations.record_write(usage);
            }
        }
    }

    #[test]
    fn deletion_is_released_while_another_charge_stays_reserved() {
        check(&[[2, 2, 0, 2], [3, 2, 0, 3], [3, 1, 0, 2], [2, 2, 1, 2]]);
    }

    #[test]
    fn object_that_was_never_counted_is_released_whichever_cache_is_first() {
        check(&[[0; 4], [1, 0, 0, 1], [1, 0, 1, 0]]);
        check(&[[0; 4], [0, 0, 1, 0], [1, 0, 0, 0]]);
    }

    #[test]
    fn charge_of_a_failed_request_expires_under_steady_traffic() {
        check(&[
            [1, 0, 0, 1],
            [2, 1, 1, 2],
            [3, 2, 1, 3],
            [4, 3, 1, 4],
            [5, 4, 1, 4],
        ]);
    }

    #[test]
    fn object_without_a_charge_does_not_settle_a_later_one() {
        check(&[[0; 4], [0, 1, 1, 1], [2, 1, 0, 2]]);
    }
}
