//! Lets other pods pass those of a namespace whose device selectors are costly.
//!
//! The budget of an attempt does not bound the delay that many such pods cause. They are moved to
//! the backoff queue, which is served whenever no other pod is ready, so no time is left unused.

use super::SchedulerCache;
use crate::dispatcher::DEVICES;
use luthier_env::MonotonicTime;
use luthier_sched::{Attempt, PodInfo, Rejection};
use std::time::Duration;

/// The cost of a cycle that has no consequence: a few milliseconds.
const MAX_FREE_COST: u64 = 100_000;
const MAX_DEMOTION: Duration = Duration::from_secs(10);

impl SchedulerCache {
    /// Demotes the namespace of a cycle that has ended, for a microsecond per unit of its cost.
    pub(super) fn charge_selectors(&mut self, now: MonotonicTime, pod: &PodInfo) {
        let cost = self.scheduler.take_selector_cost();
        if cost <= MAX_FREE_COST {
            return;
        }

        self.demoted.retain(|_, until| now < *until);
        let until = self.demoted.entry(pod.namespace.to_string()).or_default();
        *until = (now + Duration::from_micros(cost).min(MAX_DEMOTION)).max(*until);
    }

    /// Returns whether a popped pod must let other pods pass.
    pub(super) fn is_demoted(&self, now: MonotonicTime, attempt: &Attempt) -> bool {
        // A pod is popped early only if no other is ready.
        if attempt.early || attempt.pod.device_claims.is_empty() {
            return false;
        }
        let until = self.demoted.get(&*attempt.pod.namespace);
        until.is_some_and(|until| now < *until)
    }

    /// Moves a popped pod to the backoff queue, without reporting a failure.
    pub(super) fn postpone(&mut self, now: MonotonicTime, pod: &PodInfo) {
        let mut why = Rejection::of(self.cluster.nodes().len());
        why.refuse_pod(DEVICES, "the namespace has costly selectors".to_owned());
        self.queue.refused(now, &pod.uid, why, &self.scheduler);
        self.queue.wake(now, &pod.uid);
    }
}
