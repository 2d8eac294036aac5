//! Wall-clock time, which API objects store in whole seconds.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use luthier_core::{Ctx, Next};
use luthier_env::Env;
use std::time::Duration;

/// Returns the wall-clock time of `env`.
pub(crate) fn now(env: &Env) -> Timestamp {
    luthier_kube::time(env.wall()).0
}

/// Sleeps for 2 ms so that a burst of changes is handled together: fifty pods that become ready
/// then cause one more reconcile, not fifty.
pub(crate) async fn debounce(cx: &Ctx) {
    cx.env.sleep(Duration::from_millis(2)).await;
}

/// Requeues after the shortest of `waits`, if there is one.
pub(crate) fn requeue(waits: impl IntoIterator<Item = Option<Duration>>) -> Next {
    let shortest = waits.into_iter().flatten().min();
    shortest.map_or(Next::Done, Next::After)
}

/// Converts `at` to an API timestamp, which drops the fraction of a second.
pub(crate) fn api_time(at: Timestamp) -> Time {
    Time(Timestamp::from_second(at.as_second()).unwrap_or(at))
}

/// Adds `seconds` to `at`. A result that is out of range saturates in the direction of `seconds`.
pub(crate) fn add_seconds(at: Timestamp, seconds: i64) -> Timestamp {
    let limit = if seconds < 0 {
        Timestamp::MIN
    } else {
        Timestamp::MAX
    };
    Timestamp::new(
        at.as_second().saturating_add(seconds),
        at.subsec_nanosecond(),
    )
    .unwrap_or(limit)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn add_seconds_saturates_in_both_directions() {
        assert_eq!(add_seconds(at(5), -7), at(-2));
        for seconds in [1 << 40, i64::MAX] {
            assert_eq!(add_seconds(at(0), seconds), Timestamp::MAX);
            assert_eq!(add_seconds(at(0), -seconds), Timestamp::MIN);
        }
    }
}
