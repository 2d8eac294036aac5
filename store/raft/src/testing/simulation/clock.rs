//! The simulated clock of one host.

use futures::future::BoxFuture;
use luthier_env::{Clock, Env, MonotonicTime, Rng, SkewedClock, WallTime};
use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// A clock whose wall time jumps in either direction, and whose monotonic time, which members use,
/// jumps forward.
#[derive(Debug)]
pub(super) struct JumpingClock {
    inner: SkewedClock,
    millis_ahead: AtomicU64,
}

impl JumpingClock {
    pub(super) fn new(env: &Env) -> Self {
        Self {
            inner: SkewedClock::new(env.clock().clone(), 0),
            millis_ahead: AtomicU64::new(0),
        }
    }

    /// Moves wall time by up to about half an hour, and monotonic time by up to a minute.
    pub(super) fn jump(&self, rng: &mut Rng) {
        self.inner.jump(rng.below(1 << 42) as i64 - (1 << 41));
        self.millis_ahead.fetch_add(rng.below(60_000), Relaxed);
    }

    fn offset(&self) -> Duration {
        Duration::from_millis(self.millis_ahead.load(Relaxed))
    }
}

impl Clock for JumpingClock {
    fn now(&self) -> MonotonicTime {
        self.inner.now() + self.offset()
    }
    fn wall(&self) -> WallTime {
        self.inner.wall()
    }
    fn sleep_until(&self, at: MonotonicTime) -> BoxFuture<'static, ()> {
        self.inner
            .sleep_until(MonotonicTime(at.0.saturating_sub(self.offset())))
    }
}
