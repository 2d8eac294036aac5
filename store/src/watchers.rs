use crate::{Keys, Revision};
use bytes::Bytes;
use std::{collections::BTreeMap, ops::Bound::Included, task::Waker};

/// Who watches what, and where in the history each stands.
///
/// Invariant: a watcher without a place has seen every change to its keys.
#[derive(Debug, Default)]
pub(crate) struct Watchers {
    next: u64,
    all: BTreeMap<u64, Watcher>,
    /// Those of a single key are found by it; the others are asked one by one, and there are few of them.
    by_key: BTreeMap<Bytes, Vec<u64>>,
    ranges: BTreeMap<u64, Keys>,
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
        keys: Keys,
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
        match keys {
            Keys::One(key) => self.by_key.entry(key).or_default().push(id),
            keys => {
                self.ranges.insert(id, keys);
            }
        }
        id
    }

    pub(crate) fn remove(&mut self, id: u64, keys: &Keys) {
        self.all.remove(&id);
        self.ranges.remove(&id);
        if let Keys::One(key) = keys
            && let Some(ids) = self.by_key.get_mut(key)
        {
            ids.retain(|other| *other != id);
            if ids.is_empty() {
                self.by_key.remove(key);
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Keys from the first to the last of these changed at `at`: those who watch them get a place there, unless they are further
    /// behind, and are to be woken.
    pub(crate) fn changed(&mut self, changed: (&[u8], &[u8]), at: Revision, wake: &mut Vec<Waker>) {
        let one = self
            .by_key
            .range::<[u8], _>((Included(changed.0), Included(changed.1)));
        let one = one.flat_map(|(_, ids)| ids);
        let many = self.ranges.iter().filter(|(_, keys)| keys.overlap(changed));
        for id in one.chain(many.map(|(id, _)| id)) {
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
