//! The timers of one app's rollout.
//!
//! They are in the leader's memory only. A new leader starts them again, so the time without a
//! server never counts against an update.

use crate::replica::Replica;
use luthier::{env::MonotonicTime, fleet::Work, store::Revision};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

#[derive(Default)]
pub(crate) struct Timers {
    /// The time since which each run has been ready without a break, by its ID.
    ready_since: BTreeMap<String, MonotonicTime>,
    /// The deployment's revision with the most healthy replicas that it has had.
    best: (Revision, usize),
    progressed_at: MonotonicTime,
}

impl Timers {
    pub(crate) fn record_readiness(&mut self, now: MonotonicTime, replicas: &[Arc<Work<Replica>>]) {
        let before = std::mem::take(&mut self.ready_since);
        let ready = replicas.iter().filter(|replica| replica.is_ready());
        for run in ready.filter_map(|replica| replica.run_id()) {
            let since = before.get(&run).copied().unwrap_or(now);
            self.ready_since.insert(run, since);
        }
    }

    pub(crate) fn ready_for(
        &self,
        now: MonotonicTime,
        replica: &Work<Replica>,
    ) -> Option<Duration> {
        Some(now - *self.ready_since.get(&replica.run_id()?)?)
    }

    /// Returns the time since the deployment changed, or had more healthy replicas than before.
    pub(crate) fn record_progress(
        &mut self,
        now: MonotonicTime,
        revision: Revision,
        healthy: usize,
    ) -> Duration {
        if (revision, healthy) > self.best {
            self.best = (revision, healthy);
            self.progressed_at = now;
        }
        now - self.progressed_at
    }
}
