//! Reading one's own writes.
//!
//! A loop decides by what its cache shows, and a cache lags behind the API server. After a loop made three pods, the
//! cache may show two, and a loop that trusts it makes another. So a loop notes for each of its keys which version it
//! wrote last, and waits at its next turn until the cache has seen it. Pods it deleted count as gone at once.

use luthier_env::HashMap;
use std::{
    collections::BTreeSet,
    hash::Hash,
    sync::{Mutex, MutexGuard, PoisonError},
};

#[derive(Clone, Debug, Default)]
struct Written {
    /// The highest version written.
    version: u64,
    /// Writes began whose outcome is not known: the turn was cut short, or the server did not answer.
    unsure: bool,
    /// uids of what was deleted and may still be in the cache.
    deleted: BTreeSet<String>,
}

/// What a loop wrote for each of its keys.
#[derive(Debug)]
pub(crate) struct OwnWrites<K>(Mutex<HashMap<K, Written>>);

impl<K: Eq + Hash + Clone> OwnWrites<K> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(HashMap::default()))
    }

    fn all(&self) -> MutexGuard<'_, HashMap<K, Written>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes begin: until [`end`](Self::end) is called their outcome is unknown.
    ///
    /// Returns whether the outcome of all earlier writes is known.
    pub(crate) fn begin(&self, key: &K) -> bool {
        !std::mem::replace(&mut self.all().entry(key.clone()).or_default().unsure, true)
    }

    /// The writes since [`begin`](Self::begin) are over; the highest version is `version`. `sure` if each had an answer.
    pub(crate) fn end(&self, key: &K, version: u64, sure: bool) {
        let mut all = self.all();
        let w = all.entry(key.clone()).or_default();
        w.version = w.version.max(version);
        w.unsure = !sure;
    }

    /// Something was written at `version`.
    pub(crate) fn wrote(&self, key: &K, version: u64) {
        if version > 0 {
            let mut all = self.all();
            let w = all.entry(key.clone()).or_default();
            w.version = w.version.max(version);
        }
    }

    /// An object with this uid is on its way out.
    pub(crate) fn deleted(&self, key: &K, uid: &str) {
        self.all()
            .entry(key.clone())
            .or_default()
            .deleted
            .insert(uid.to_owned());
    }

    /// The version that the cache must have seen, and whether even that is uncertain.
    pub(crate) fn last(&self, key: &K) -> (u64, bool) {
        self.all()
            .get(key)
            .map_or((0, false), |w| (w.version, w.unsure))
    }

    /// Keeps of `shown`, what the cache shows as there, what this loop has not deleted, and forgets deletions that the
    /// cache has seen.
    pub(crate) fn without_deleted<T>(&self, key: &K, shown: &mut Vec<T>, uid: impl Fn(&T) -> &str) {
        let mut all = self.all();
        let Some(w) = all.get_mut(key).filter(|w| !w.deleted.is_empty()) else {
            return;
        };
        let mut still = BTreeSet::new();
        shown.retain(|t| match w.deleted.take(uid(t)) {
            Some(u) => {
                still.insert(u);
                false
            }
            None => true,
        });
        w.deleted = still;
    }

    /// The object of this key is gone.
    pub(crate) fn forget(&self, key: &K) {
        self.all().remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_deleted_is_hidden_until_the_cache_knows() {
        let w = OwnWrites::new();
        w.deleted(&1, "a");
        let mut shown = vec!["a", "b"];
        w.without_deleted(&1, &mut shown, |s| s);
        assert_eq!(shown, ["b"]);
        w.without_deleted(&1, &mut vec!["b"], |s| s);
        let mut again = vec!["a"]; // gone once, and so the note is too
        w.without_deleted(&1, &mut again, |s| s);
        assert_eq!(again, ["a"]);
    }

    #[test]
    fn an_interrupted_turn_leaves_doubt() {
        let w = OwnWrites::new();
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
