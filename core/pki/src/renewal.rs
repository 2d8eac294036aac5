//! The pace at which a machine renews its certificates.

use luthier_env::{Backoff, Env, MonotonicTime, Rng, WallTime};
use std::{ops::Range, time::Duration};

/// The timer of a loop that renews certificates over any protocol.
///
/// # Expected flow
/// Whenever it [is due](Self::is_due), as it is at first, renew the certificates that need it. Then
/// call [`succeeded`](Self::succeeded) or [`failed`](Self::failed).
#[derive(Debug)]
pub struct RenewalTimer {
    env: Env,
    /// The times at which no certificate needs renewal.
    fresh: Range<WallTime>,
    not_before: MonotonicTime,
    retries: Backoff,
    jitter: Option<Rng>,
    repeats: Backoff,
}

impl RenewalTimer {
    /// The interval at which certificates are compared with the wall clock. One long sleep would
    /// miss a jump of that clock, and the time for which the machine was suspended.
    pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);
    /// The default delay after a failure.
    pub const RETRY_INTERVAL: Duration = Duration::from_secs(10);
    /// The longest delay while each new certificate is due at once, as it is when this machine's
    /// clock is ahead or the CA is about to expire.
    pub const MAX_REPEAT_DELAY: Duration = Duration::from_secs(600);

    /// Creates a timer that is due.
    pub fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            fresh: WallTime(0)..WallTime(0),
            not_before: env.now(),
            retries: Backoff::new(Self::RETRY_INTERVAL, Self::RETRY_INTERVAL),
            jitter: None,
            repeats: Backoff::new(Self::RETRY_INTERVAL, Self::MAX_REPEAT_DELAY),
        }
    }

    /// Sets the delays after failures. They get jitter, so that machines do not retry together.
    #[must_use]
    pub fn with_retries(self, retries: Backoff) -> Self {
        let jitter = Some(self.env.rng("renewal back-off"));
        Self {
            retries,
            jitter,
            ..self
        }
    }

    /// Returns whether it is time for an attempt.
    pub fn is_due(&self) -> bool {
        self.not_before <= self.env.now() && !self.fresh.contains(&self.env.wall())
    }

    /// Waits until an attempt is due, or `is_requested`. A request shortens no delay.
    pub async fn wait(&self, is_requested: impl Fn() -> bool) {
        self.env.sleep_until(self.not_before).await;
        while !self.is_due() && !is_requested() {
            self.env.sleep(Self::CHECK_INTERVAL).await;
        }
    }

    /// Records that the certificates in use need no renewal while the wall clock is in `fresh`.
    pub fn succeeded(&mut self, fresh: Range<WallTime>) {
        self.retries.reset();
        if fresh.contains(&self.env.wall()) {
            self.repeats.reset();
        } else {
            self.not_before = self.env.now() + self.repeats.next_delay();
        }
        self.fresh = fresh;
    }

    /// Records a failed attempt.
    pub fn failed(&mut self) {
        self.fresh = WallTime(0)..WallTime(0);
        let delay = match &mut self.jitter {
            Some(rng) => self.retries.next_with_jitter(rng),
            None => self.retries.next_delay(),
        };
        self.not_before = self.env.now() + delay;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn seconds_waited(timer: &RenewalTimer, is_requested: bool) -> u64 {
        let start = timer.env.now();
        timer.wait(|| is_requested).await;
        (timer.env.now() - start).as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn certificate_that_is_due_at_once_is_renewed_ever_more_rarely() {
        let mut timer = RenewalTimer::new(&Env::simulated(1));
        for expected in [0, 10, 20, 40] {
            assert_eq!(seconds_waited(&timer, false).await, expected);
            timer.succeeded(WallTime(0)..WallTime(0));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn requested_renewal_of_a_fresh_certificate_is_retried_after_a_failure() {
        let mut timer = RenewalTimer::new(&Env::simulated(1));
        timer.succeeded(WallTime(0)..WallTime(u64::MAX));
        assert!(!timer.is_due());
        assert_eq!(seconds_waited(&timer, true).await, 0);

        timer.failed();
        assert_eq!(seconds_waited(&timer, false).await, 10);
    }
}
