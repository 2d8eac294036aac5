//! The limit on events about one object.
//!
//! The rule is that of `k8s.io/client-go/tools/record/events_cache.go`: a burst of 25 for each
//! object and type of event, then one in five minutes.

use super::{Digest, MAX_REMEMBERED_EVENTS};
use luthier_env::MonotonicTime;
use std::{collections::BTreeMap, time::Duration};

const BURST: u32 = 25;
const INTERVAL: Duration = Duration::from_secs(300);

/// A token bucket for each subject, kept as the time at which it is full again.
#[derive(Debug, Default)]
pub(super) struct SpamFilter(BTreeMap<Digest, MonotonicTime>);

impl SpamFilter {
    /// Takes a token of `subject`, if it has one.
    pub(super) fn admits(&mut self, subject: Digest, now: MonotonicTime) -> bool {
        if self.0.len() >= MAX_REMEMBERED_EVENTS {
            self.forget_quiet_subjects(now);
        }

        let full_at = self.0.entry(subject).or_insert(now);
        let later = (*full_at).max(now) + INTERVAL;
        let has_token = later - now <= INTERVAL * BURST;
        if has_token {
            *full_at = later;
        }
        has_token
    }

    /// Frees at least half of the entries, and keeps those that are near their limit if it can.
    fn forget_quiet_subjects(&mut self, now: MonotonicTime) {
        let half_empty = now + INTERVAL * (BURST / 2);
        self.0.retain(|_, full_at| *full_at > half_empty);
        if self.0.len() > MAX_REMEMBERED_EVENTS / 2 {
            self.0.clear();
        }
    }
}
