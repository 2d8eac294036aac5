//! Measures the time in which the machine is too busy to serve a trivial write.
//!
//! A controller that waits for a timer leaves the API server responsive, and one that waits for the
//! CPU or the disk does not. Only the first is a difference of behaviour.

use crate::{
    Outcome,
    cluster::{
        client::{Client, Request},
        latencies::Verb,
        manifests,
    },
};
use luthier::env::MonotonicTime;
use serde_json::json;
use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// The duration of a write beyond which the machine counts as stalled.
const MAX_WRITE_TIME: Duration = Duration::from_millis(20);

/// The beginning and the end of each stall.
#[derive(Default)]
pub(super) struct Stalls(Mutex<Vec<(MonotonicTime, MonotonicTime)>>);

impl Stalls {
    /// Keeps writing an object that no history uses. Returns only on failure.
    pub(super) async fn measure(&self, client: &Client) -> Outcome {
        let create = Request::create("configmaps", CONFIG_MAPS, manifests::named("stalls"));
        client.call(create).await?;
        loop {
            let due = client.env.now() + WRITE_INTERVAL;
            client.env.sleep_until(due).await;

            let patch = json!({ "data": { "time": client.env.wall().0.to_string() } });
            let write = Request::new(Verb::Patch, "configmaps", format!("{CONFIG_MAPS}/stalls"));
            client.call(write.with_body(patch)).await?;
            self.record_write(due, client.env.now());
        }
    }

    /// Returns the stalled part of the time between `from` and `to`.
    pub(super) fn between(&self, from: MonotonicTime, to: MonotonicTime) -> Duration {
        let spans = self.spans();
        let recent = spans.iter().rev().take_while(|(_, end)| *end > from);
        recent
            .map(|&(start, end)| end.clamp(from, to) - start.clamp(from, to))
            .sum()
    }

    fn record_write(&self, due: MonotonicTime, ended: MonotonicTime) {
        if ended > due + MAX_WRITE_TIME {
            self.spans().push((due + MAX_WRITE_TIME, ended));
        }
    }

    fn spans(&self) -> MutexGuard<'_, Vec<(MonotonicTime, MonotonicTime)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_excess_of_slow_writes_within_the_period_is_a_stall() {
        let at = |millis| MonotonicTime(Duration::from_millis(millis));
        let stalls = Stalls::default();
        for (due, ended) in [(0, 10), (100, 300), (400, 500)] {
            stalls.record_write(at(due), at(ended));
        }
        for (from, to, millis) in [(0, 120, 0), (0, 900, 260), (200, 450, 130)] {
            assert_eq!(stalls.between(at(from), at(to)).as_millis(), millis);
        }
    }
}
