//! Polling for a state that another task or process brings about.
//!
//! The caller passes its clock as `sleep`, usually `|duration| env.sleep(duration)`. So a wait
//! follows paused time, and this crate, which `xtask` links, needs no async runtime.

use std::{
    pin::pin,
    task::{Context, Waker},
    time::Duration,
};

/// Calls `holds` until it returns true, with a pause of `interval` between attempts.
///
/// # Panics
/// Panics with `what` if an attempt fails after `limit`.
pub async fn until<S: Future<Output = ()>>(
    what: &str,
    limit: Duration,
    interval: Duration,
    sleep: impl Fn(Duration) -> S,
    holds: impl AsyncFnMut() -> bool,
) {
    let held = holds_within(limit, interval, sleep, holds).await;
    assert!(held, "timed out waiting until {what}");
}

/// Polls like [`until`] for up to a minute, and blocks the thread meanwhile.
pub(crate) fn blocking(what: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..6000 {
        if holds() {
            return;
        }
        #[expect(clippy::disallowed_methods, reason = "waits for another process")]
        std::thread::sleep(Duration::from_millis(10));
    }
    panic!("timed out waiting until {what}");
}

/// Polls like [`until`], but returns false where that panics.
pub async fn holds_within<S: Future<Output = ()>>(
    limit: Duration,
    interval: Duration,
    sleep: impl Fn(Duration) -> S,
    mut holds: impl AsyncFnMut() -> bool,
) -> bool {
    let mut deadline = pin!(sleep(limit));
    while !holds().await {
        // The deadline is checked between attempts, so it cancels none and needs no waker.
        let expiry = deadline
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()));
        if expiry.is_ready() {
            return false;
        }
        sleep(interval).await;
    }
    true
}
