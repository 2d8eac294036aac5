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

pub(super) struct Subscriber<K> {
    keeps_steps: bool,
    pending: Mutex<Pending<K>>,
    waker: AtomicWaker,
}

/// A subscriber's undelivered changes: at most one per key, in order of first change. `None` in
/// `order` represents [`Notification::Synced`].
struct Pending<K> {
    order: VecDeque<Option<Arc<K>>>,
    changes: BTreeMap<Arc<K>, Merged>,
}

impl<K: Key> Subscriber<K> {
    /// Creates a subscriber that starts with each of `objects` as a new one.
    pub(super) fn new(objects: &Slots<K>, keeps_steps: bool) -> Self {
        let added = objects.iter();
        let added = added.map(|(key, slot)| (key.clone(), Merged::new(None, Some(slot.get()))));
        let pending = Pending {
            order: objects.keys().cloned().map(Some).collect(),
            changes: added.collect(),
        };
        Self {
            keeps_steps,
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
                Entry::Occupied(change) => change.into_mut().extend(new.cloned(), self.keeps_steps),
                Entry::Vacant(change) => {
                    change.insert(Merged::new(old.cloned(), new.cloned()));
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
            let change = change.expect("a queued key should have a pending change");
            // Otherwise it was added and deleted before delivery.
            if change.old.is_some() || change.new.is_some() {
                return Poll::Ready(Notification::Changed(key, change));
            }
        }

        pending.order.shrink_to(IDLE_CAPACITY);
        Poll::Pending
    }
}
