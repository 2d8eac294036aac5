//! A cache of verified credentials and of decisions.

use luthier_env::lock;
use std::sync::{Arc, Mutex};

/// The size of each of the two generations.
const GENERATION_BYTES: usize = 8 << 20;
/// The estimated size of an entry beyond that of the texts that it was made from.
const ENTRY_BYTES: usize = 1024;

#[expect(
    clippy::disallowed_types,
    reason = "the order is never seen, and a secret hash key keeps lookup times from revealing tokens"
)]
type Entries<V> = std::collections::HashMap<Box<[u8]>, (Arc<V>, usize)>;

/// A map that is bounded in bytes. When its recent generation is full, it forgets the entries that
/// were not used during that generation.
pub(crate) struct Cache<V>(Mutex<Generations<V>>);

struct Generations<V> {
    recent: Entries<V>,
    recent_bytes: usize,
    older: Entries<V>,
}

impl<V> Default for Cache<V> {
    fn default() -> Self {
        Self(Mutex::new(Generations {
            recent: Entries::new(),
            recent_bytes: 0,
            older: Entries::new(),
        }))
    }
}

impl<V> Cache<V> {
    pub(crate) fn get(&self, key: &[u8]) -> Option<Arc<V>> {
        let mut all = lock(&self.0);
        if let Some((value, _)) = all.recent.get(key) {
            return Some(value.clone());
        }
        let (key, (value, bytes)) = all.older.remove_entry(key)?;
        all.insert(key, value.clone(), bytes);
        Some(value)
    }

    /// Adds a value that was read from a text of `source_bytes`, and returns it.
    pub(crate) fn insert(&self, key: &[u8], value: V, source_bytes: usize) -> Arc<V> {
        let value = Arc::new(value);
        let mut all = lock(&self.0);
        all.insert(
            key.into(),
            value.clone(),
            key.len() + source_bytes + ENTRY_BYTES,
        );
        value
    }
}

impl<V> Generations<V> {
    fn insert(&mut self, key: Box<[u8]>, value: Arc<V>, bytes: usize) {
        if self.recent_bytes + bytes > GENERATION_BYTES {
            (self.older, self.recent_bytes) = (std::mem::take(&mut self.recent), 0);
        }
        self.recent_bytes += bytes;
        self.recent.insert(key, (value, bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_forgets_only_unused_entries() {
        let cache = Cache::default();
        for key in 0..20 {
            cache.insert(&[key], key, GENERATION_BYTES / 5);
            assert_eq!(cache.get(&[0]).as_deref(), Some(&0));
        }
        assert_eq!(cache.get(&[1]), None);
        assert_eq!(cache.get(&[19]).as_deref(), Some(&19));
    }
}
