//! The changes that a subscriber of a cache has not yet read.

use super::{
    packed::Object,
    slot::{Candidates, Exposure, Slots},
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

/// The number of deleted objects that a queue keeps even if nobody has read them.
const MAX_UNREAD_DELETIONS: usize = 1024;

/// The number of deleted objects that one key keeps in a queue beyond [`MAX_UNREAD_DELETIONS`].
const MAX_DELETIONS_PER_KEY: usize = 16;

pub(super) enum Notification<K> {
    Changed(Arc<K>, Merged),
    Synced,
}

/// Coalesced changes to one key. When it is delivered, `old` or `new` is present.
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

    fn is_empty(&self) -> bool {
        self.old.is_none() && self.new.is_none()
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

/// The queued changes to one key. Each begins with the state in which the previous one ends.
struct Backlog {
    /// The changes that a deletion separates from `latest`. The oldest is first.
    earlier: Vec<Merged>,
    latest: Merged,
}

impl Backlog {
    fn new(old: Option<Object>, new: Option<Object>) -> Self {
        Self {
            earlier: vec![],
            latest: Merged::new(old, new),
        }
    }

    fn is_empty(&self) -> bool {
        self.earlier.is_empty() && self.latest.is_empty()
    }

    fn upsert(&mut self, object: &Object, keeps_steps: bool) {
        let new = Some(object.clone());
        if self.latest.old.is_some() && self.latest.new.is_none() {
            self.begin_change(new);
        } else {
            self.latest.extend(new, keeps_steps);
        }
    }

    /// Adds the deletion of the key's object, and returns whether its last state is kept.
    fn delete(&mut self, exposure: Exposure, queue_has_room: bool) -> bool {
        let is_kept = if self.latest.old.is_some() {
            // The deletion is delivered anyway, but the last state may concern another reader.
            exposure == Exposure::LatestState
        } else {
            let key_has_room = self.earlier.len() / 2 < MAX_DELETIONS_PER_KEY;
            queue_has_room || (exposure != Exposure::Unread && key_has_room)
        };

        if is_kept {
            self.begin_change(None);
        } else {
            self.latest = Merged::new(self.latest.old.take(), None);
        }
        is_kept
    }

    fn begin_change(&mut self, new: Option<Object>) {
        let next = Merged::new(self.latest.new.clone(), new);
        self.earlier.push(std::mem::replace(&mut self.latest, next));
    }

    /// Returns the number of last states that [`delete`](Self::delete) has kept.
    fn kept_deletions(&self) -> usize {
        self.earlier
            .iter()
            .filter(|change| change.new.is_some())
            .count()
    }

    fn into_changes(self) -> impl Iterator<Item = Merged> {
        let all = self.earlier.into_iter().chain([self.latest]);
        all.filter(|change| !change.is_empty())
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

/// A subscriber's undelivered changes: one backlog per key, in order of first change. `None` in
/// `order` represents [`Notification::Synced`].
struct Pending<K> {
    order: VecDeque<Option<HashedKey<K>>>,
    changes: BTreeMap<HashedKey<K>, Backlog>,
    /// The rest of the backlog that is being delivered.
    ready: VecDeque<Notification<K>>,
    /// The number of deleted objects in `changes`.
    deletions: usize,
    /// The number of backlogs that have become empty since the last sweep.
    emptied: usize,
    /// The reader, if it has found the queue empty.
    waker: Option<Waker>,
}

impl<K: Key> Pending<K> {
    /// Removes the empty backlogs once they may be half of all, so the amortized cost is constant.
    fn sweep_if_due(&mut self) {
        if self.emptied * 2 <= self.order.len() {
            return;
        }
        self.emptied = 0;
        self.changes.retain(|_, backlog| !backlog.is_empty());
        self.order.retain(|key| {
            key.as_ref()
                .is_none_or(|key| self.changes.contains_key(key))
        });
    }
}

impl<K: Key> Subscriber<K> {
    /// Creates a subscriber that starts with each of `objects` as a new one.
    pub(super) fn new(objects: &Slots<K>, candidates: &Candidates, keeps_steps: bool) -> Self {
        let hashed = |key: &Arc<K>| HashedKey::new(hash_of(&**key), key.clone());
        let keys: Vec<_> = objects.keys().map(hashed).collect();
        let added = objects.values();
        let added = added.map(|slot| Backlog::new(None, Some(slot.get(candidates))));
        let pending = Pending {
            changes: keys.iter().cloned().zip(added).collect(),
            order: keys.into_iter().map(Some).collect(),
            ready: VecDeque::new(),
            deletions: 0,
            emptied: 0,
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

    pub(super) fn push(
        &self,
        key: &HashedKey<K>,
        old: Option<&Object>,
        new: Option<&Object>,
        exposure: Exposure,
    ) {
        self.enqueue(|pending| match pending.changes.entry(key.clone()) {
            Entry::Occupied(change) => {
                let backlog = change.into_mut();
                let has_room = pending.deletions < MAX_UNREAD_DELETIONS;
                if let Some(object) = new {
                    backlog.upsert(object, self.keeps_steps);
                } else if backlog.latest.new.is_some() && backlog.delete(exposure, has_room) {
                    pending.deletions += 1;
                } else if backlog.is_empty() {
                    pending.emptied += 1;
                    pending.sweep_if_due();
                }
            }
            Entry::Vacant(change) => {
                change.insert(Backlog::new(old.cloned(), new.cloned()));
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
        while pending.ready.is_empty()
            && let Some(next) = pending.order.pop_front()
        {
            let Some(key) = next else {
                return Poll::Ready(Notification::Synced);
            };
            let backlog = pending.changes.remove(&key);
            let backlog = backlog.expect("a queued key should have a backlog");
            pending.deletions -= backlog.kept_deletions();
            for change in backlog.into_changes() {
                let notification = Notification::Changed(key.key.clone(), change);
                pending.ready.push_back(notification);
            }
        }
        if let Some(notification) = pending.ready.pop_front() {
            return Poll::Ready(notification);
        }

        pending.ready.shrink_to(IDLE_CAPACITY);
        pending.order.shrink_to(IDLE_CAPACITY);
        match &mut pending.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }
}
