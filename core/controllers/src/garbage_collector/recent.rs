//! A bounded set that forgets its oldest entries.

use luthier_env::lock;
use std::{collections::BTreeSet, sync::Mutex};

const MAX_GENERATION_ENTRIES: usize = 2048;

/// A set of two generations. When the newer one is full, the older one is dropped.
#[derive(Debug)]
pub(super) struct RecentSet<T>(Mutex<[BTreeSet<T>; 2]>);

impl<T> Default for RecentSet<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Ord> RecentSet<T> {
    pub(super) fn insert(&self, entry: T) {
        let [new, old] = &mut *lock(&self.0);
        if new.len() >= MAX_GENERATION_ENTRIES {
            *old = std::mem::take(new);
        }
        new.insert(entry);
    }

    pub(super) fn contains(&self, entry: &T) -> bool {
        lock(&self.0).iter().any(|set| set.contains(entry))
    }
}
