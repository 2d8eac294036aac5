use std::collections::VecDeque;

/// At most `CAPACITY` entries, the most recently used first; one more evicts the last.
///
/// Entries are found by a predicate, so that asking builds no key.
#[derive(Debug)]
pub(crate) struct Lru<T, const CAPACITY: usize>(VecDeque<T>);

impl<T, const CAPACITY: usize> Default for Lru<T, CAPACITY> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T, const CAPACITY: usize> Lru<T, CAPACITY> {
    pub(crate) fn take(&mut self, wanted: impl FnMut(&T) -> bool) -> Option<T> {
        self.0.remove(self.0.iter().position(wanted)?)
    }

    pub(crate) fn put(&mut self, entry: T) -> &mut T {
        self.0.truncate(CAPACITY - 1);
        self.0.push_front(entry);
        &mut self.0[0]
    }

    /// Does not count as use.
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
    fn the_least_recently_used_is_evicted() {
        let mut lru = Lru::<_, 2>::default();
        lru.put('a');
        lru.put('b');
        let used = lru.take(|c| *c == 'a').unwrap();
        lru.put(used);
        lru.put('c');
        assert_eq!(lru.0, ['c', 'a']);
    }
}
