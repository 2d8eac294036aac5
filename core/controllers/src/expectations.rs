//! Read-your-writes consistency for controllers, the counterpart of Kubernetes'
//! `ControllerExpectations`.
//!
//! A controller decides from its cache, which lags behind the API server. After it has created
//! three pods the cache may show two, and it would create a fourth. So it records the last
//! resourceVersion that it wrote for each key, and its next reconcile waits until the cache has
//! observed that version. Pods that it deleted count as gone at once.
//!
//! Source: `pkg/controller/controller_utils.go`.

use luthier_env::{HashMap, lock};
use std::{
    collections::BTreeSet,
    hash::Hash,
    sync::{Mutex, MutexGuard},
};

#[derive(Clone, Debug, Default)]
struct Written {
    /// The highest resourceVersion written.
    version: u64,
    /// Whether a write's outcome is unknown, because the reconcile was cancelled or got no
    /// response.
    uncertain: bool,
    /// The UIDs of deleted objects that may still be in the cache.
    deleted: BTreeSet<String>,
}

/// The writes that a controller expects its cache to observe, by queue key.
#[derive(Debug)]
pub(crate) struct Expectations<K>(Mutex<HashMap<K, Written>>);

impl<K: Eq + Hash + Clone> Expectations<K> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(HashMap::default()))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<K, Written>> {
        lock(&self.0)
    }

    /// Marks the start of writes, whose outcome is unknown until [`end`](Self::end) is called.
    ///
    /// Returns whether the outcome of all earlier writes is known.
    pub(crate) fn begin(&self, key: &K) -> bool {
        !std::mem::replace(
            &mut self.lock().entry(key.clone()).or_default().uncertain,
            true,
        )
    }

    /// Marks the end of the writes since [`begin`](Self::begin). `version` is the highest
    /// resourceVersion written, and `certain` is whether every write got a response.
    pub(crate) fn end(&self, key: &K, version: u64, certain: bool) {
        let mut all = self.lock();
        let w = all.entry(key.clone()).or_default();
        w.version = w.version.max(version);
        w.uncertain = !certain;
    }

    /// Records a write at `version`.
    pub(crate) fn record_write(&self, key: &K, version: u64) {
        if version > 0 {
            let mut all = self.lock();
            let w = all.entry(key.clone()).or_default();
            w.version = w.version.max(version);
        }
    }

    /// Records that the object with this UID was deleted.
    pub(crate) fn deleted(&self, key: &K, uid: &str) {
        self.lock()
            .entry(key.clone())
            .or_default()
            .deleted
            .insert(uid.to_owned());
    }

    /// Returns the version that the cache must have observed, and whether a write's outcome is
    /// unknown.
    pub(crate) fn last(&self, key: &K) -> (u64, bool) {
        self.lock()
            .get(key)
            .map_or((0, false), |w| (w.version, w.uncertain))
    }

    /// Returns whether `version` is that of the latest write for `key`.
    pub(crate) fn is_last_write(&self, key: &K, version: u64) -> bool {
        version > 0 && self.last(key).0 == version
    }

    /// Removes the objects that this controller has deleted from `cached`, and forgets the
    /// deletions that the cache has observed.
    pub(crate) fn remove_deleted<T>(&self, key: &K, cached: &mut Vec<T>, uid: impl Fn(&T) -> &str) {
        let mut all = self.lock();
        let Some(w) = all.get_mut(key).filter(|w| !w.deleted.is_empty()) else {
            return;
        };
        let mut still_cached = BTreeSet::new();
        cached.retain(|t| match w.deleted.take(uid(t)) {
            Some(u) => {
                still_cached.insert(u);
                false
            }
            None => true,
        });
        w.deleted = still_cached;
    }

    /// Drops the state kept for a key whose object was deleted.
    pub(crate) fn forget(&self, key: &K) {
        self.lock().remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_object_is_hidden_until_the_cache_observes_the_deletion() {
        let w = Expectations::new();
        w.deleted(&1, "a");
        let mut cached = vec!["a", "b"];
        w.remove_deleted(&1, &mut cached, |s| s);
        assert_eq!(cached, ["b"]);
        w.remove_deleted(&1, &mut vec!["b"], |s| s);
        let mut again = vec!["a"]; // The record was dropped when the cache lost the object.
        w.remove_deleted(&1, &mut again, |s| s);
        assert_eq!(again, ["a"]);
    }

    #[test]
    fn unfinished_writes_are_reported_as_uncertain() {
        let w = Expectations::new();
        w.begin(&1);
        assert_eq!(w.last(&1), (0, true));
        w.end(&1, 7, true);
        w.begin(&1);
        w.end(&1, 3, true);
        assert_eq!(w.last(&1), (7, false));
        w.forget(&1);
        assert_eq!(w.last(&1), (0, false));
    }
}
