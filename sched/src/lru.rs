//! A small least-recently-used cache.

use std::collections::VecDeque;

/// An LRU cache of at most `CAPACITY` entries, most recently used first.
///
/// Entries are found by a predicate, so that a lookup does not have to build a key.
#[derive(Debug)]
pub(crate) struct Lru<T, const CAPACITY: usize>(VecDeque<T>);

impl<T, const CAPACITY: usize> Default for Lru<T, CAPACITY> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T, const CAPACITY: usize> Lru<T, CAPACITY> {
    pub(crate) fn take(&mut self, predicate: impl FnMut(&T) -> bool) -> Option<T> {
        self.0.remove(self.0.iter().position(predicate)?)
    }

    pub(crate) fn put(&mut self, entry: T) -> &mut T {
        self.0.truncate(CAPACITY - 1);
        self.0.push_front(entry);
        &mut self.0[0]
    }

    /// Returns all entries without marking them as used.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.0.iter_mut()
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_evicts_least_recently_used_entry() {
        let mut lru = Lru::<_, 2>::default();
        lru.put('a');
        lru.put('b');
        let used = lru.take(|c| *c == 'a').unwrap();
        lru.put(used);
        lru.put('c');
        assert_eq!(lru.0, ['c', 'a']);
    }
}
