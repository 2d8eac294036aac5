//! The quotas whose periodic recount can leave out the pods.

use super::RESYNC_INTERVAL;
use luthier_env::{MonotonicTime, lock};
use luthier_kube::ObjectKey;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// The state of each quota whose pods have not changed since a count began.
#[derive(Clone, Debug, Default)]
pub(crate) struct PodCounts(Arc<Mutex<BTreeMap<ObjectKey, Count>>>);

#[derive(Clone, Copy, Debug)]
struct Count {
    quota_version: u64,
    quiet_since: MonotonicTime,
    is_final: bool,
}

impl PodCounts {
    /// Begins a count. Returns whether this version of the quota has the pods' usage already.
    pub(super) fn begin(&self, key: &ObjectKey, quota_version: u64, now: MonotonicTime) -> bool {
        let new = Count {
            quota_version,
            quiet_since: now,
            is_final: false,
        };
        let mut all = lock(&self.0);
        let count = all.entry(key.clone()).or_insert(new);
        if count.quota_version != quota_version {
            *count = new;
        }
        count.is_final
    }

    /// Ends a count that agrees with the status. It is final only after a quiet interval, because a
    /// pod that is deleted right after its creation can be counted and yet cause no event.
    pub(super) fn confirm(&self, key: &ObjectKey, now: MonotonicTime) {
        if let Some(count) = lock(&self.0).get_mut(key) {
            count.is_final = now - count.quiet_since >= RESYNC_INTERVAL;
        }
    }

    /// Records that a pod of the quota has changed, or that the quota was deleted.
    pub(super) fn forget(&self, key: &ObjectKey) {
        lock(&self.0).remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_counted_until_they_and_the_quota_have_been_quiet_for_an_interval() {
        let counts = PodCounts::default();
        let key = ObjectKey::new("default", "quota");
        let count = |version: u64, intervals: u32| {
            let now = MonotonicTime(RESYNC_INTERVAL * intervals);
            let is_skipped = counts.begin(&key, version, now);
            counts.confirm(&key, now);
            is_skipped
        };

        assert_eq!(
            [0, 0, 1, 2].map(|at| count(1, at)),
            [false, false, false, true]
        );
        assert_eq!([3, 4, 5].map(|at| count(2, at)), [false, false, true]);
        counts.forget(&key);
        assert!(!count(2, 6));
    }
}
