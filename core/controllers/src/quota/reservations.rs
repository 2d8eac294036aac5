//! The time for which a quota's usage may be ahead of the objects.
//!
//! Admission adds an object's usage to the quota before it stores the object. A recount in between
//! would undo that, and let further objects in over the limit.

use k8s_openapi::api::core::v1::ResourceQuota;
use luthier_env::{MonotonicTime, lock};
use luthier_kube::{ObjectKey, key_of, version_of};
use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

/// The time that an admitted object has to reach this controller's caches.
const RESERVATION_TIME: Duration = Duration::from_secs(2);

/// The latest version of each quota, and the time at which it was first seen.
#[derive(Debug, Default)]
pub(crate) struct Reservations(Mutex<BTreeMap<ObjectKey, (u64, MonotonicTime)>>);

impl Reservations {
    /// Returns how much longer the usage of this version of a quota must not be lowered.
    pub(super) fn remaining(&self, quota: &ResourceQuota, now: MonotonicTime) -> Duration {
        let version = version_of(quota);
        let mut versions = self.lock();
        let seen = versions.entry(key_of(quota)).or_insert((version, now));
        if seen.0 != version {
            *seen = (version, now);
        }
        (seen.1 + RESERVATION_TIME) - now
    }

    pub(super) fn forget(&self, key: &ObjectKey) {
        self.lock().remove(key);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ObjectKey, (u64, MonotonicTime)>> {
        lock(&self.0)
    }
}
