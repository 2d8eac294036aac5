use std::{
    fmt::Debug,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};
use tokio::time::Instant;

/// A point in monotonic time, measured from the creation of the clock.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[doc(alias = "Instant")]
pub struct MonotonicTime(pub Duration);

/// A point in wall-clock time, in nanoseconds since the Unix epoch. Wall clocks can jump.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[doc(alias = "Timestamp")]
pub struct WallTime(pub u64);

impl std::ops::Add<Duration> for MonotonicTime {
    type Output = Self;
    fn add(self, d: Duration) -> Self {
        Self(self.0.saturating_add(d))
    }
}

impl std::ops::Sub for MonotonicTime {
    type Output = Duration;
    /// Returns the time since `earlier`, saturating at zero.
    fn sub(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

/// A source of monotonic and wall-clock time.
///
/// ```
/// use luthier_env::{Clock, SkewedClock, VirtualClock, WallTime};
/// use std::sync::Arc;
///
/// # tokio::runtime::Builder::new_current_thread().enable_time()
/// #     .start_paused(true).build().unwrap().block_on(async {
/// let clock = SkewedClock::new(Arc::new(VirtualClock::new(WallTime(1_000))), 0);
/// clock.jump(-400);
/// assert_eq!(clock.wall(), WallTime(600));
/// # });
/// ```
pub trait Clock: Debug + Send + Sync + 'static {
    /// Returns the current monotonic time.
    fn now(&self) -> MonotonicTime;
    /// Returns the current wall-clock time.
    fn wall(&self) -> WallTime;
    /// Waits until `at` on the monotonic clock.
    fn sleep_until(&self, at: MonotonicTime) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}

/// The operating system's clocks. Must be created inside a tokio runtime.
#[derive(Debug)]
pub struct SystemClock(Instant);

impl SystemClock {
    /// Creates a clock whose monotonic time starts at zero.
    #[expect(
        clippy::disallowed_methods,
        reason = "this type wraps the system clock"
    )]
    pub fn new() -> Self {
        Self(Instant::now())
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    fn now(&self) -> MonotonicTime {
        MonotonicTime(self.0.elapsed())
    }
    #[expect(
        clippy::disallowed_methods,
        reason = "this type wraps the system clock"
    )]
    fn wall(&self) -> WallTime {
        let since = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        WallTime(since.as_nanos() as u64)
    }
    #[expect(
        clippy::disallowed_methods,
        reason = "this type wraps the system clock"
    )]
    fn sleep_until(&self, at: MonotonicTime) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        // A deadline may come from user input, and `Instant` panics on overflow.
        const MAX_DEADLINE: Duration = Duration::from_secs(1000 * 365 * 24 * 3600);
        if at.0 > MAX_DEADLINE {
            return Box::pin(std::future::pending());
        }
        Box::pin(tokio::time::sleep_until(self.0 + at.0))
    }
}

/// A clock that derives both monotonic and wall-clock time from tokio's timer.
///
/// Under paused time it advances only when all tasks are idle.
#[derive(Debug)]
pub struct VirtualClock {
    base: SystemClock,
    epoch: WallTime,
}

impl VirtualClock {
    /// Creates a clock whose wall-clock time starts at `epoch`.
    pub fn new(epoch: WallTime) -> Self {
        Self {
            base: SystemClock::new(),
            epoch,
        }
    }
}

impl Clock for VirtualClock {
    fn now(&self) -> MonotonicTime {
        self.base.now()
    }
    fn wall(&self) -> WallTime {
        WallTime(self.epoch.0 + self.now().0.as_nanos() as u64)
    }
    fn sleep_until(&self, at: MonotonicTime) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        self.base.sleep_until(at)
    }
}

/// A clock that adds an adjustable offset to another clock's wall-clock time, to simulate skew.
#[derive(Debug)]
pub struct SkewedClock {
    inner: Arc<dyn Clock>,
    offset: AtomicI64,
}

impl SkewedClock {
    /// Wraps `inner`, adding `offset` nanoseconds to its wall-clock time.
    pub fn new(inner: Arc<dyn Clock>, offset: i64) -> Self {
        Self {
            inner,
            offset: AtomicI64::new(offset),
        }
    }
    /// Steps the wall-clock time by `by` nanoseconds, which may be negative.
    pub fn jump(&self, by: i64) {
        self.offset.fetch_add(by, Relaxed);
    }
}

impl Clock for SkewedClock {
    fn now(&self) -> MonotonicTime {
        self.inner.now()
    }
    fn wall(&self) -> WallTime {
        WallTime(
            self.inner
                .wall()
                .0
                .saturating_add_signed(self.offset.load(Relaxed)),
        )
    }
    fn sleep_until(&self, at: MonotonicTime) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        self.inner.sleep_until(at)
    }
}
