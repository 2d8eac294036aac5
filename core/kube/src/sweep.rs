//! The schedule by which a map is cleared of entries that the caches have made needless.

use std::collections::BTreeMap;

/// A smaller map is not worth a sweep.
const MIN_SWEPT_ENTRIES: usize = 64;

/// A map that is swept whenever it has doubled, so that the cost for each entry is constant.
pub(crate) struct SweptMap<K, V> {
    pub(crate) entries: BTreeMap<K, V>,
    /// The number of entries that the last sweep left.
    survivors: usize,
}

impl<K, V> Default for SweptMap<K, V> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            survivors: 0,
        }
    }
}

impl<K: Ord, V> SweptMap<K, V> {
    /// Removes the needless entries, if a sweep is due.
    pub(crate) fn sweep(&mut self, mut is_needless: impl FnMut(&K, &mut V) -> bool) {
        self.survivors = self.survivors.min(self.entries.len());
        if self.entries.len() >= MIN_SWEPT_ENTRIES.max(2 * self.survivors) {
            self.entries.retain(|key, value| !is_needless(key, value));
            self.survivors = self.entries.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sweeps_keep_what_is_needed_and_visit_each_entry_a_few_times() {
        let mut map = SweptMap::<u32, ()>::default();
        let mut visits = 0;
        for key in 0..10_000 {
            map.sweep(|key, ()| {
                visits += 1;
                key % 10 != 0
            });
            map.entries.insert(key, ());
        }

        assert!(
            (0..10_000)
                .step_by(10)
                .all(|it| map.entries.contains_key(&it))
        );
        assert!(map.entries.len() <= 2_000, "{}", map.entries.len());
        assert!(visits <= 20_000, "{visits}");
    }
}
