//! The clocks of one host.

use futures::future::BoxFuture;
use luthier_env::{Clock, Env, Mono, Rng, Skewed, Wall};
use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// Wall time jumps either way. Monotonic time, which is the one that members read, jumps ahead.
#[derive(Debug)]
pub(super) struct JumpingClock {
    inner: Skewed,
    millis_ahead: AtomicU64,
}

impl JumpingClock {
    pub(super) fn new(env: &Env) -> Self {
        Self {
            inner: Skewed::new(env.clock().clone(), 0),
            millis_ahead: AtomicU64::new(0),
        }
    }

    /// By up to about half an hour on the wall, and a minute of monotonic time.
    pub(super) fn jump(&self, chance: &mut Rng) {
        self.inner.jump(chance.below(1 << 42) as i64 - (1 << 41));
        self.millis_ahead.fetch_add(chance.below(60_000), Relaxed);
    }

    fn ahead(&self) -> Duration {
        Duration::from_millis(self.millis_ahead.load(Relaxed))
    }
}

impl Clock for JumpingClock {
    fn now(&self) -> Mono {
        self.inner.now() + self.ahead()
    }
    fn wall(&self) -> Wall {
        self.inner.wall()
    }
    fn sleep_until(&self, at: Mono) -> BoxFuture<'static, ()> {
        self.inner
            .sleep_until(Mono(at.0.saturating_sub(self.ahead())))
    }
}
