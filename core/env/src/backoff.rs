use crate::Rng;
use std::time::Duration;

/// The delays between attempts, which double up to a limit.
///
/// ```
/// use luthier_env::Backoff;
/// use std::time::Duration;
///
/// let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(3));
/// assert_eq!(backoff.next_delay().as_secs(), 1);
/// assert_eq!(backoff.next_delay().as_secs(), 2);
/// assert_eq!(backoff.next_delay().as_secs(), 3);
///
/// backoff.reset(); // after a success
/// assert_eq!(backoff.next_delay().as_secs(), 1);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    doublings: u32,
}

impl Backoff {
    /// Creates a back-off that starts at `first`. No delay exceeds `max`, not even the first.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            doublings: 0,
        }
    }

    /// Returns the next delay, and doubles the one after it.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.nth(self.doublings);
        self.doublings = self.doublings.saturating_add(1);
        delay
    }

    /// Returns the next delay less a random part of up to half, so that clients which have failed
    /// together do not return together.
    pub fn next_with_jitter(&mut self, rng: &mut Rng) -> Duration {
        let delay = self.next_delay();
        delay.saturating_sub(delay.mul_f64(rng.unit() / 2.0))
    }

    /// Starts again at the first delay.
    pub fn reset(&mut self) {
        self.doublings = 0;
    }

    /// Returns delay number `n`, counted from 0, for a caller that stores its count of failures.
    pub fn nth(&self, n: u32) -> Duration {
        let nanos = self
            .first
            .as_nanos()
            .saturating_mul(2_u128.saturating_pow(n));
        Duration::from_nanos_u128(nanos.min(self.max.as_nanos()))
    }

    /// Returns the delay that follows `last`, for a caller that stores its last delay.
    pub fn after(&self, last: Option<Duration>) -> Duration {
        let doubled = last.unwrap_or_default().saturating_mul(2);
        doubled.max(self.first).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_three_forms_agree_and_reach_any_limit_without_overflow() {
        for max in [Duration::ZERO, Duration::from_secs(300), Duration::MAX] {
            let mut backoff = Backoff::new(Duration::from_nanos(3), max);
            let mut last = None;

            for n in 0..200 {
                let delay = backoff.next_delay();
                assert_eq!(delay, backoff.nth(n));
                assert_eq!(delay, backoff.after(last));
                last = Some(delay);
            }
            assert_eq!(last, Some(max));
        }
    }

    #[test]
    fn jitter_spreads_delays_over_the_upper_half() {
        let limit = Duration::from_secs(100);
        let mut backoff = Backoff::new(limit, limit);
        let mut rng = Rng::new(1);

        let draws = (0..1000).map(|_| backoff.next_with_jitter(&mut rng).as_secs());

        assert!(
            std::collections::BTreeSet::from_iter(draws)
                .into_iter()
                .eq(50..100)
        );
    }
}
