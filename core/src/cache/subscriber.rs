//! The changes that a subscriber of a cache has not yet read.

use super::{
    packed::Object,
    slot::{Candidates, Slots},
    table::hash_of,
};
use crate::Key;
use luthier_env::lock;
use std::{
    cmp::Ordering,
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
};

/// The number of keys for which an empty queue keeps its memory.
const IDLE_CAPACITY: usize = 64;

/// The number of replaced objects that an undelivered change keeps.
const MAX_STEPS: usize = 4;

pub(super) enum Notification<K> {
    Changed(Arc<K>, Merged),
    Synced,
}

/// The undelivered changes to one key. When it is delivered, `old` or `new` is present.
pub(super) struct Merged {
    pub(super) old: Option<Object>,
    /// The states in between, if the subscriber keeps them. `None` stands for an absent object, and
    /// for those beyond [`MAX_STEPS`].
    pub(super) steps: Vec<Option<Object>>,
    pub(super) new: Option<Object>,
}

impl Merged {
    fn new(old: Option<Object>, new: Option<Object>) -> Self {
        let steps = vec![];
        Self { old, steps, new }
    }

    fn extend(&mut self, newer: Option<Object>, keeps_steps: bool) {
        let step = std::mem::replace(&mut self.new, newer);
        if !keeps_steps || matches!(self.steps[..], [None]) {
            return;
        }
        if step.is_some() && self.old.is_some() && self.steps.len() < MAX_STEPS {
            self.steps.push(step);
        } else {
            self.steps = vec![None];
        }
    }
}

/// A key that is ordered by its hash. Each change is queued for dozens of subscribers, and this
/// spares them from reading the keys that they already hold.
pub(super) struct HashedKey<K> {
    hash: u64,
    key: Arc<K>,
}

impl<K> HashedKey<K> {
    /// Takes the result of [`hash_of`] for `key`.
    pub(super) fn new(hash: u64, key: Arc<K>) -> Self {
        Self { hash, key }
    }
}

impl<K> Clone for HashedKey<K> {
    fn clone(&self) -> Self {
        let key = self.key.clone();
        Self { key, ..*self }
    }
}

impl<K: Key> Ord for HashedKey<K> {
    fn cmp(&self, other: &Self) -> Ordering {
        if Arc::ptr_eq(&self.key, &other.key) {
            return Ordering::Equal;
        }
        let by_hash = self.hash.cmp(&other.hash);
        by_hash.then_with(|| self.key.cmp(&other.key))
    }
}

impl<K: Key> PartialOrd for HashedKey<K> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<K: Key> PartialEq for HashedKey<K> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl<K: Key> Eq for HashedKey<K> {}

pub(super) struct Subscriber<K> {
    keeps_steps: bool,
    pending: Mutex<Pending<K>>,
}

/// A subscriber's undelivered changes: at most one per key, in order of first change. `None` in
/// `order` represents [`Notification::Synced`].
struct Pending<K> {
    order: VecDeque<Option<HashedKey<K>>>,
    changes: BTreeMap<HashedKey<K>, Merged>,
    /// The reader, if it has found the queue empty.
    waker: Option<Waker>,
}

impl<K: Key> Subscriber<K> {
    /// Creates a subscriber that starts with each of `objects` as a new one.
    pub(super) fn new(objects: &Slots<K>, candidates: &Candidates, keeps_steps: bool) -> Self {
        let hashed = |key: &Arc<K>| HashedKey::new(hash_of(&**key), key.clone());
        let keys: Vec<_> = objects.keys().map(hashed).collect();
        let added = objects.values();
        let added = added.map(|slot| Merged::new(None, Some(slot.get(candidates))));
        let pending = Pending {
            changes: keys.iter().cloned().zip(added).collect(),
            order: keys.into_iter().map(Some).collect(),
            waker: None,
        };
        Self {
            keeps_steps,
            pending: Mutex::new(pending),
        }
    }

    pub(super) fn push_synced(&self) {
        self.enqueue(|pending| pending.order.push_back(None));
    }

    pub(super) fn push(&self, key: &HashedKey<K>, old: Option<&Object>, new: Option<&Object>) {
        self.enqueue(|pending| match pending.changes.entry(key.clone()) {
            Entry::Occupied(change) => change.into_mut().extend(new.cloned(), self.keeps_steps),
            Entry::Vacant(change) => {
                change.insert(Merged::new(old.cloned(), new.cloned()));
                pending.order.push_back(Some(key.clone()));
            }
        });
    }

    /// Changes the queue, and wakes the reader once the lock is released.
    fn enqueue(&self, change: impl FnOnce(&mut Pending<K>)) {
        let mut pending = lock(&self.pending);
        change(&mut pending);
        let waker = pending.waker.take();
        drop(pending);

        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub(super) fn poll(&self, cx: &Context<'_>) -> Poll<Notification<K>> {
        let mut pending = lock(&self.pending);
        while let Some(next) = pending.order.pop_front() {
            let Some(key) = next else {
                return Poll::Ready(Notification::Synced);
            };
            let change = pending.changes.remove(&key);
            let change = change.expect("a queued key should have a pending change");
            // Otherwise it was added and deleted before delivery.
            if change.old.is_some() || change.new.is_some() {
                return Poll::Ready(Notification::Changed(key.key, change));
            }
        }

        pending.order.shrink_to(IDLE_CAPACITY);
        match &mut pending.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }
}
