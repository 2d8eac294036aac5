//! The indexes over the objects of a cache.

use super::{
    packed::{Object, peeked, unpacked},
    slot::{Slot, Slots},
};
use crate::Key;
use std::{any::Any, collections::BTreeMap, sync::Arc};

pub(super) type IndexFn = Box<dyn Fn(&dyn Any) -> Vec<String> + Send + Sync>;

/// An index that is built at its first use. Informers declare several for every kind, and read
/// few of them.
pub(super) struct Index<K> {
    values: IndexFn,
    entries: Option<BTreeMap<String, Slots<K>>>,
}

impl<K: Key> Index<K> {
    pub(super) fn new(values: IndexFn) -> Self {
        Self {
            values,
            entries: None,
        }
    }

    pub(super) fn is_built(&self) -> bool {
        self.entries.is_some()
    }

    /// Returns the index values of `object`, sorted and without duplicates.
    pub(super) fn values_of(&self, object: Option<&Object>) -> Vec<String> {
        let object = object.map(unpacked);
        let mut values = object.map_or_else(Vec::new, |object| (self.values)(&**object));
        values.sort_unstable();
        values.dedup();
        values
    }

    /// Returns the objects with `value`. `all` holds every object of the cache.
    pub(super) fn find(&mut self, all: &Slots<K>, value: &str) -> Option<&Slots<K>> {
        let entries = self.entries.get_or_insert_with(|| {
            let mut entries: BTreeMap<String, Slots<K>> = BTreeMap::new();
            for (key, slot) in all {
                for value in (self.values)(&*peeked(&slot.peek())) {
                    let slots = entries.entry(value).or_default();
                    slots.insert(key.clone(), slot.clone());
                }
            }
            entries
        });
        entries.get(value)
    }

    /// Moves an object from the values `before` to the values `after`. Both are sorted.
    pub(super) fn update(
        &mut self,
        key: &Arc<K>,
        slot: &Slot,
        before: &[String],
        after: &[String],
    ) {
        let Some(entries) = &mut self.entries else {
            return;
        };

        for value in missing_from(after, before) {
            if let Some(slots) = entries.get_mut(value) {
                slots.remove(key);
                if slots.is_empty() {
                    entries.remove(value);
                }
            }
        }

        for value in missing_from(before, after) {
            let slots = entries.entry(value.clone()).or_default();
            slots.insert(key.clone(), slot.clone());
        }
    }
}

/// Returns the `values` that the sorted list `known` lacks.
pub(super) fn missing_from<'a>(
    known: &'a [String],
    values: &'a [String],
) -> impl Iterator<Item = &'a String> {
    values.iter().filter(|v| known.binary_search(v).is_err())
}
