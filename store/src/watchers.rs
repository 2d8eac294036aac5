use crate::{KeyRange, Revision, keys::common_prefix_len};
use bytes::Bytes;
use std::{
    collections::{BTreeMap, btree_map::Entry},
    ops::Bound::{Excluded, Included, Unbounded},
    task::Waker,
};

/// The registered watchers and their cursors into the history.
///
/// Invariant: a watcher without a cursor is synced, meaning that it has seen every change to its
/// keys.
#[derive(Debug, Default)]
pub(crate) struct Watchers {
    next: u64,
    all: BTreeMap<u64, Watcher>,
    /// Watchers by the [common prefix](KeyRange::common_prefix) of their range, so that a change
    /// visits only those whose prefix it has.
    by_prefix: BTreeMap<Bytes, BTreeMap<u64, KeyRange>>,
}

#[derive(Debug)]
struct Watcher {
    /// The revision after which the watch starts.
    after: Revision,
    /// The first unread revision that may contain a matching change.
    cursor: Option<Revision>,
    waker: Option<Waker>,
    /// Whether a progress notification is pending, or `None` if they are disabled.
    progress: Option<bool>,
}

impl Watchers {
    pub(crate) fn add(
        &mut self,
        keys: KeyRange,
        after: Revision,
        cursor: Option<Revision>,
        progress: bool,
    ) -> u64 {
        let id = self.next;
        self.next += 1;
        let watcher = Watcher {
            after,
            cursor,
            waker: None,
            progress: progress.then_some(false),
        };
        self.all.insert(id, watcher);
        let group = self.by_prefix.entry(keys.common_prefix()).or_default();
        group.insert(id, keys);
        id
    }

    pub(crate) fn remove(&mut self, id: u64, keys: &KeyRange) {
        self.all.remove(&id);
        if let Entry::Occupied(mut group) = self.by_prefix.entry(keys.common_prefix()) {
            group.get_mut().remove(&id);
            if group.get().is_empty() {
                group.remove();
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Records that keys in the inclusive range `changed` were modified at revision `at`. Each
    /// affected synced watcher gets its cursor there, and its waker is added to `wake`.
    pub(crate) fn changed(&mut self, changed: (&[u8], &[u8]), at: Revision, wake: &mut Vec<Waker>) {
        let (first, last) = changed;
        let between = (first < last).then(|| {
            let bounds = (Excluded(first), Included(last));
            self.by_prefix
                .range::<[u8], _>(bounds)
                .map(|(_, group)| group)
        });
        let candidates = at_prefixes(&self.by_prefix, first).chain(between.into_iter().flatten());
        for (id, _) in candidates
            .flatten()
            .filter(|(_, keys)| keys.overlaps(changed))
        {
            if let Some(w) = self.all.get_mut(id)
                && w.cursor.is_none()
                && w.after < at
            {
                w.cursor = Some(at);
                wake.extend(w.waker.take());
            }
        }
    }

    /// Records that the changes after `before` up to `oldest` are unavailable. Each synced watcher
    /// that has not seen them gets its cursor there. Returns their wakers.
    pub(crate) fn mark_unsynced(&mut self, before: Revision, oldest: Revision) -> Vec<Waker> {
        let behind = self.all.values_mut().filter(|w| w.cursor.is_none());
        let behind = behind.filter(|w| w.after.max(before) < oldest);
        behind
            .filter_map(|w| {
                w.cursor = Some(w.after.max(before).next());
                w.waker.take()
            })
            .collect()
    }

    pub(crate) fn cursor_of(&self, id: u64) -> Option<Revision> {
        self.all.get(&id)?.cursor
    }

    /// Returns whether a watcher has yet to read a change at or before `revision`.
    pub(crate) fn has_unread(&self, revision: Revision) -> bool {
        let mut cursors = self.all.values().filter_map(|w| w.cursor);
        cursors.any(|cursor| cursor <= revision)
    }

    pub(crate) fn set_cursor(&mut self, id: u64, cursor: Option<Revision>) {
        if let Some(w) = self.all.get_mut(&id) {
            w.cursor = cursor;
        }
    }

    pub(crate) fn wait(&mut self, id: u64, waker: &Waker) {
        if let Some(w) = self.all.get_mut(&id) {
            w.waker = Some(waker.clone());
        }
    }

    pub(crate) fn request_progress(&mut self) -> Vec<Waker> {
        let mut wake = Vec::new();
        for w in self.all.values_mut().filter(|w| w.progress.is_some()) {
            w.progress = Some(true);
            wake.extend(w.waker.take());
        }
        wake
    }

    /// Clears and returns the pending progress flag of a watcher that has caught up.
    pub(crate) fn take_progress(&mut self, id: u64) -> bool {
        match self.all.get_mut(&id) {
            Some(w) if w.progress == Some(true) => {
                w.progress = Some(false);
                true
            }
            _ => false,
        }
    }

    pub(crate) fn take_wakers(&mut self) -> Vec<Waker> {
        self.all
            .values_mut()
            .filter_map(|w| w.waker.take())
            .collect()
    }
}

/// Returns the values stored at each prefix of `key`, longest prefix first.
fn at_prefixes<'a, T>(map: &'a BTreeMap<Bytes, T>, key: &'a [u8]) -> impl Iterator<Item = &'a T> {
    let mut longest = Some(key.len());
    std::iter::from_fn(move || {
        loop {
            let bounds = (Unbounded, Included(&key[..longest?]));
            let (before, value) = map.range::<[u8], _>(bounds).next_back()?;
            let shared = common_prefix_len(before, key);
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
    fn change_notifies_the_watchers_whose_range_it_overlaps() {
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
                let notified = watchers.cursor_of(id).is_some();
                assert!(
                    notified == watched || notified && keys.overlaps(changed),
                    "{keys:?} {changed:?}"
                );
                watchers.set_cursor(id, None);
            }
        }
        (0..)
            .zip(&all)
            .for_each(|(id, keys)| watchers.remove(id, keys));
        assert!(watchers.by_prefix.is_empty());
    }
}
