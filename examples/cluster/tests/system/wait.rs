//! Waiting for the state of other processes.

use std::{
    fmt::Debug,
    time::{Duration, Instant},
};

/// The limit for what must succeed. Only failing tests wait this long.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between attempts grows with the wait, because many of them start kubectl.
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_millis(500);
const SHORT_PAUSE: Duration = Duration::from_millis(2);

/// Polls until `attempt` succeeds. Panics with its last error after [`WAIT_TIMEOUT`].
#[track_caller]
pub(crate) fn eventually<T, E: Debug>(what: &str, attempt: impl FnMut() -> Result<T, E>) -> T {
    within(WAIT_TIMEOUT, what, attempt)
}

/// Polls until `attempt` succeeds. Panics with its last error after `limit`.
#[track_caller]
pub(crate) fn within<T, E: Debug>(
    limit: Duration,
    what: &str,
    attempt: impl FnMut() -> Result<T, E>,
) -> T {
    poll(limit, MIN_PAUSE, MAX_PAUSE, what, attempt)
}

/// Like [`eventually`], for a cheap attempt whose success must be noticed at once.
#[track_caller]
pub(crate) fn promptly<T, E: Debug>(what: &str, attempt: impl FnMut() -> Result<T, E>) -> T {
    poll(WAIT_TIMEOUT, SHORT_PAUSE, SHORT_PAUSE, what, attempt)
}

#[track_caller]
#[expect(
    clippy::disallowed_methods,
    reason = "other processes run in real time"
)]
fn poll<T, E: Debug>(
    limit: Duration,
    min_pause: Duration,
    max_pause: Duration,
    what: &str,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> T {
    let begun = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(why) if begun.elapsed() > limit => panic!("not in {limit:?}: {what}: {why:?}"),
            Err(_) => std::thread::sleep((begun.elapsed() / 4).clamp(min_pause, max_pause)),
        }
    }
}

/// Returns the text if `holds` accepts it, and otherwise returns it as the error.
pub(crate) fn check(text: String, holds: impl FnOnce(&str) -> bool) -> Result<String, String> {
    if holds(&text) { Ok(text) } else { Err(text) }
}
