use crate::{KeyRange, Revision, keys::shared_length};
use bytes::Bytes;
use std::{
    collections::{BTreeMap, btree_map::Entry},
    ops::Bound::{Excluded, Included, Unbounded},
    task::Waker,
};

/// Who watches what, and where in the history each stands.
///
/// Invariant: a watcher without a place has seen every change to its keys.
#[derive(Debug, Default)]
pub(crate) struct Watchers {
    next: u64,
    all: BTreeMap<u64, Watcher>,
    /// By the [prefix](KeyRange::common_prefix) of their keys: a change looks only at those whose prefix it has.
    by_prefix: BTreeMap<Bytes, BTreeMap<u64, KeyRange>>,
}

#[derive(Debug)]
struct Watcher {
    /// Nothing up to here is wanted.
    after: Revision,
    /// The first revision that may hold something for it.
    place: Option<Revision>,
    waker: Option<Waker>,
    /// `None`: does not take part. `Some(true)`: is to report.
    progress: Option<bool>,
}

impl Watchers {
    pub(crate) fn add(
        &mut self,
        keys: KeyRange,
        after: Revision,
        place: Option<Revision>,
        progress: bool,
    ) -> u64 {
        let id = self.next;
        self.next += 1;
        let watcher = Watcher {
            after,
            place,
            waker: None,
            progress: progress.then_some(false),
        };
        self.all.insert(id, watcher);
        let alike = self.by_prefix.entry(keys.common_prefix()).or_default();
        alike.insert(id, keys);
        id
    }

    pub(crate) fn remove(&mut self, id: u64, keys: &KeyRange) {
        self.all.remove(&id);
        if let Entry::Occupied(mut alike) = self.by_prefix.entry(keys.common_prefix()) {
            alike.get_mut().remove(&id);
            if alike.get().is_empty() {
                alike.remove();
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Keys from the first to the last of these changed at `at`: those who watch them get a place there, unless they are further
    /// behind, and are to be woken.
    pub(crate) fn changed(&mut self, changed: (&[u8], &[u8]), at: Revision, wake: &mut Vec<Waker>) {
        let (first, last) = changed;
        let between = (first < last).then(|| {
            let bounds = (Excluded(first), Included(last));
            self.by_prefix
                .range::<[u8], _>(bounds)
                .map(|(_, alike)| alike)
        });
        let near = at_prefixes(&self.by_prefix, first).chain(between.into_iter().flatten());
        for (id, _) in near.flatten().filter(|(_, keys)| keys.overlap(changed)) {
            if let Some(w) = self.all.get_mut(id)
                && w.place.is_none()
                && w.after < at
            {
                w.place = Some(at);
                wake.extend(w.waker.take());
            }
        }
    }

    /// Nobody knows what changed after `before` up to `oldest`: those who have not seen it get a place there, and are to be woken.
    pub(crate) fn left_behind(&mut self, before: Revision, oldest: Revision) -> Vec<Waker> {
        let behind = self.all.values_mut().filter(|w| w.place.is_none());
        let behind = behind.filter(|w| w.after.max(before) < oldest);
        behind
            .filter_map(|w| {
                w.place = Some(w.after.max(before).next());
                w.waker.take()
            })
            .collect()
    }

    pub(crate) fn place_of(&self, id: u64) -> Option<Revision> {
        self.all.get(&id)?.place
    }

    pub(crate) fn place(&mut self, id: u64, place: Option<Revision>) {
        if let Some(w) = self.all.get_mut(&id) {
            w.place = place;
        }
    }

    pub(crate) fn wait(&mut self, id: u64, waker: &Waker) {
        if let Some(w) = self.all.get_mut(&id) {
            w.waker = Some(waker.clone());
        }
    }

    pub(crate) fn ask_progress(&mut self) -> Vec<Waker> {
        let mut wake = Vec::new();
        for w in self.all.values_mut().filter(|w| w.progress.is_some()) {
            w.progress = Some(true);
            wake.extend(w.waker.take());
        }
        wake
    }

    /// Whether the watcher is to report, now that it has seen all.
    pub(crate) fn take_progress(&mut self, id: u64) -> bool {
        match self.all.get_mut(&id) {
            Some(w) if w.progress == Some(true) => {
                w.progress = Some(false);
                true
            }
            _ => false,
        }
    }

    pub(crate) fn all(&mut self) -> Vec<Waker> {
        self.all
            .values_mut()
            .filter_map(|w| w.waker.take())
            .collect()
    }
}

/// What the map has at each prefix of `key`, the longest first.
fn at_prefixes<'a, T>(map: &'a BTreeMap<Bytes, T>, key: &'a [u8]) -> impl Iterator<Item = &'a T> {
    let mut longest = Some(key.len());
    std::iter::from_fn(move || {
        loop {
            let bounds = (Unbounded, Included(&key[..longest?]));
            let (before, value) = map.range::<[u8], _>(bounds).next_back()?;
            let shared = shared_length(before, key);
            if shared == before.len() {
                longest = shared.checked_sub(1);
                return Some(value);
            }
            longest = Some(shared);
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_reaches_exactly_those_who_watch_it() {
        let words: [&[u8]; 10] = [
            b"", b"a", b"a\0", b"aa", b"ab", b"ab\xff", b"ac", b"a\xff", b"b", b"\xff",
        ];
        let pairs = || words.into_iter().flat_map(|a| words.map(|b| (a, b)));
        let mut all: Vec<_> = pairs()
            .map(|(a, b)| KeyRange::Between(a.into(), b.into()))
            .collect();
        all.extend(words.iter().flat_map(|w| {
            [
                KeyRange::one(*w),
                KeyRange::prefix(*w),
                KeyRange::From((*w).into()),
            ]
        }));
        let mut watchers = Watchers::default();
        for keys in &all {
            watchers.add(keys.clone(), Revision(1), None, false);
        }
        for changed in pairs().filter(|(first, last)| first <= last) {
            watchers.changed(changed, Revision(2), &mut vec![]);
            for (id, keys) in (0..).zip(&all) {
                let watched = words
                    .iter()
                    .any(|w| (changed.0..=changed.1).contains(w) && keys.contains(w));
                let told = watchers.place_of(id).is_some();
                assert!(
                    told == watched || told && keys.overlap(changed),
                    "{keys:?} {changed:?}"
                );
                watchers.place(id, None);
            }
        }
        (0..)
            .zip(&all)
            .for_each(|(id, keys)| watchers.remove(id, keys));
        assert!(watchers.by_prefix.is_empty());
    }
}
