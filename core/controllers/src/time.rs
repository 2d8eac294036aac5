//! Wall-clock time, which API objects store in whole seconds.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use luthier_core::Ctx;
use luthier_env::Env;
use std::time::Duration;

/// Returns the wall-clock time of `env`.
pub(crate) fn now(env: &Env) -> Timestamp {
    luthier_kube::time(env.wall()).0
}

/// Sleeps for 2 ms so that a burst of changes is handled together: fifty pods that become ready
/// then cause one status write, not fifty.
pub(crate) async fn debounce(cx: &Ctx) {
    cx.env.sleep(Duration::from_millis(2)).await;
}

/// Converts `at` to an API timestamp, which drops the fraction of a second.
pub(crate) fn api_time(at: Timestamp) -> Time {
    Time(Timestamp::from_second(at.as_second()).unwrap_or(at))
}

/// Adds `seconds` to `at`. Returns the maximum timestamp if the result is out of range.
pub(crate) fn add_seconds(at: Timestamp, seconds: i64) -> Timestamp {
    Timestamp::from_nanosecond(at.as_nanosecond() + i128::from(seconds) * 1_000_000_000)
        .unwrap_or(Timestamp::MAX)
}

/// Returns the time from `now` until `at`, or `None` if `at` is not in the future.
pub(crate) fn until(at: Timestamp, now: Timestamp) -> Option<Duration> {
    let ns = at.as_nanosecond() - now.as_nanosecond();
    (ns > 0).then(|| Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX)))
}

#[cfg(test)]
/// Returns the time `second` seconds after an arbitrary epoch, for tests.
pub(crate) fn at(second: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + second).unwrap()
}
