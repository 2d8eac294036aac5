//! The objects of a cache, in the order of their keys and by the hashes of their keys.

use super::slot::{Slot, Slots};
use crate::Key;
use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hasher},
    sync::Arc,
};

/// A map whose lookups read one key. A search by order alone would follow the pointers of dozens
/// of keys, each a likely cache miss.
pub(super) struct Table<K> {
    ordered: Slots<K>,
    /// All entries, except those whose hash was taken when they were inserted.
    by_hash: BTreeMap<u64, (Arc<K>, Slot)>,
}

impl<K> Table<K> {
    pub(super) fn new() -> Self {
        Self {
            ordered: BTreeMap::new(),
            by_hash: BTreeMap::new(),
        }
    }

    pub(super) fn ordered(&self) -> &Slots<K> {
        &self.ordered
    }
}

/// Each method takes the result of [`hash_of`] for its key.
impl<K: Key> Table<K> {
    pub(super) fn get(&self, hash: u64, key: &K) -> Option<(&Arc<K>, &Slot)> {
        match self.by_hash.get(&hash) {
            Some((found, slot)) if **found == *key => Some((found, slot)),
            _ if self.by_hash.len() == self.ordered.len() => None,
            _ => self.ordered.get_key_value(key),
        }
    }

    /// Adds a key that the table does not have.
    pub(super) fn insert(&mut self, hash: u64, key: &Arc<K>, slot: &Slot) {
        let entry = self.by_hash.entry(hash);
        entry.or_insert_with(|| (key.clone(), slot.clone()));
        self.ordered.insert(key.clone(), slot.clone());
    }

    pub(super) fn remove(&mut self, hash: u64, key: &K) -> Option<(Arc<K>, Slot)> {
        let (key, slot) = self.ordered.remove_entry(key)?;
        let hashed = self.by_hash.get(&hash);
        if hashed.is_some_and(|(found, _)| Arc::ptr_eq(found, &key)) {
            self.by_hash.remove(&hash);
        }
        Some((key, slot))
    }
}

/// Returns a hash that is the same in every run.
pub(super) fn hash_of<K: Key>(key: &K) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_with_one_hash_stay_apart() {
        let mut table = Table::new();
        let keys = |table: &Table<u8>| -> Vec<u8> {
            let found = (0..4).filter_map(|key| table.get(7, &key));
            found.map(|(key, _)| **key).collect()
        };
        for key in 0..3u8 {
            table.insert(7, &Arc::new(key), &Slot::new(Arc::new(()), 0));
        }
        assert_eq!(keys(&table), [0, 1, 2]);

        assert!(table.remove(7, &1).is_some());
        assert_eq!(keys(&table), [0, 2]);
        assert!(table.remove(7, &0).is_some());
        assert_eq!(keys(&table), [2]);
    }
}
