//! The number of decoded objects that a cache has gained since the last pass of its packer.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::sync::Notify;

/// The growth at which a pass starts early. An object stays decoded for one to two passes, which
/// lets all subscribers share one decoding. Steady work seldom adds as many in an idle time.
pub(super) const MAX_GROWTH_OBJECTS: usize = 10_000;

#[derive(Default)]
pub(super) struct Growth {
    objects: AtomicUsize,
    reached: Notify,
}

impl Growth {
    /// Counts an object that has a new key, or was packed and is now decoded.
    pub(super) fn add(&self) {
        if self.objects.fetch_add(1, Relaxed) + 1 == MAX_GROWTH_OBJECTS {
            self.reached.notify_one();
        }
    }

    pub(super) fn is_at_limit(&self) -> bool {
        self.objects.load(Relaxed) >= MAX_GROWTH_OBJECTS
    }

    /// Waits until the growth is at its limit.
    pub(super) async fn limit_reached(&self) {
        while !self.is_at_limit() {
            self.reached.notified().await;
        }
    }

    pub(super) fn reset(&self) {
        self.objects.store(0, Relaxed);
    }
}
