//! The changes that a subscriber of a cache has not yet read.

use super::index::{Object, Slots};
use crate::{Key, sync::lock};
use futures::task::AtomicWaker;
use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    sync::{Arc, Mutex},
    task::{Context, Poll},
};

/// The number of keys for which an empty queue keeps its memory.
const IDLE_CAPACITY: usize = 64;

pub(super) enum Notification<K> {
    /// A key with its old and new object, of which at least one is present.
    Changed(Arc<K>, Option<Object>, Option<Object>),
    Synced,
}

pub(super) struct Subscriber<K> {
    pending: Mutex<Pending<K>>,
    waker: AtomicWaker,
}

/// A subscriber's undelivered changes: at most one per key, in order of first change. `None` in
/// `order` represents [`Notification::Synced`].
struct Pending<K> {
    order: VecDeque<Option<Arc<K>>>,
    changes: BTreeMap<Arc<K>, (Option<Object>, Option<Object>)>,
}

impl<K: Key> Subscriber<K> {
    /// Creates a subscriber that starts with each of `objects` as a new one.
    pub(super) fn new(objects: &Slots<K>) -> Self {
        let added = objects.iter();
        let added = added.map(|(key, slot)| (key.clone(), (None, Some(slot.get()))));
        let pending = Pending {
            order: objects.keys().cloned().map(Some).collect(),
            changes: added.collect(),
        };
        Self {
            pending: Mutex::new(pending),
            waker: AtomicWaker::new(),
        }
    }

    pub(super) fn push_synced(&self) {
        lock(&self.pending).order.push_back(None);
        self.waker.wake();
    }

    pub(super) fn push(&self, key: &Arc<K>, old: Option<&Object>, new: Option<&Object>) {
        {
            let pending = &mut *lock(&self.pending);
            match pending.changes.entry(key.clone()) {
                Entry::Occupied(change) => change.into_mut().1 = new.cloned(),
                Entry::Vacant(change) => {
                    change.insert((old.cloned(), new.cloned()));
                    pending.order.push_back(Some(key.clone()));
                }
            }
        }
        self.waker.wake();
    }

    pub(super) fn poll(&self, cx: &Context<'_>) -> Poll<Notification<K>> {
        self.waker.register(cx.waker());

        let mut pending = lock(&self.pending);
        while let Some(next) = pending.order.pop_front() {
            let Some(key) = next else {
                return Poll::Ready(Notification::Synced);
            };
            let change = pending.changes.remove(&key);
            match change.expect("a queued key should have a pending change") {
                (None, None) => {} // added and deleted before delivery
                (old, new) => return Poll::Ready(Notification::Changed(key, old, new)),
            }
        }

        pending.order.shrink_to(IDLE_CAPACITY);
        Poll::Pending
    }
}
