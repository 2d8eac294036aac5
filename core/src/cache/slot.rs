//! The place of a key's current object, and the record of its use.
//!
//! Locks are taken in this order: the cache, a slot, the [`Candidates`].

use super::packed::{Codec, Object, Packed};
use luthier_env::lock;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
};
use tokio::sync::Notify;

/// Objects by key. A cache, its indexes and its subscribers share one copy of each key.
pub(super) type Slots<K> = BTreeMap<Arc<K>, Slot>;

/// The place of a key's current object. Indexes point to the place, so an update that keeps an
/// object's index values does not touch them, and reading them needs no lookup by key.
#[derive(Clone)]
pub(super) struct Slot(Arc<Mutex<Stored>>);

struct Stored {
    object: Object,
    usage: Usage,
    exposure: Exposure,
    /// The cache's number of counts when the key was added. A count reads no slot.
    counts_before: u32,
}

/// The extent to which readers may have seen an object.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Exposure {
    Unread,
    /// An earlier state was read, or the object may have been counted.
    Existence,
    LatestState,
}

/// A slot is among the candidates, once, while it is `Used` or `Idle`.
#[derive(Clone, Copy, PartialEq)]
enum Usage {
    /// The cache does not pack.
    Untracked,
    /// Read or changed since the last pass.
    Used,
    /// Not used since the last pass. `waits` timed passes have found it held by a reader.
    Idle { waits: u8 },
    /// Packed, or left as it is.
    Settled,
}

impl Slot {
    pub(super) fn new(object: Object, counts_before: u32) -> Self {
        Self(Arc::new(Mutex::new(Stored {
            object,
            usage: Usage::Untracked,
            exposure: Exposure::Unread,
            counts_before,
        })))
    }

    /// Returns the object's exposure, given the cache's current number of counts.
    pub(super) fn exposure(&self, counts: u32) -> Exposure {
        let stored = lock(&self.0);
        if counts == stored.counts_before {
            stored.exposure
        } else {
            stored.exposure.max(Exposure::Existence)
        }
    }

    /// Makes the slot a candidate for packing, now and after each use.
    pub(super) fn track(&self, candidates: &Candidates) {
        lock(&self.0).usage = Usage::Used;
        candidates.push(Candidate(Arc::downgrade(&self.0)));
    }

    /// Returns the object, which may be packed, without counting that as a use.
    pub(super) fn peek(&self) -> Object {
        lock(&self.0).object.clone()
    }

    /// Returns the object, which may be packed.
    pub(super) fn get(&self, candidates: &Candidates) -> Object {
        let mut stored = lock(&self.0);
        self.mark_used(&mut stored, candidates);
        stored.exposure = Exposure::LatestState;
        stored.object.clone()
    }

    pub(super) fn replace(&self, object: Object, candidates: &Candidates) -> Object {
        let mut stored = lock(&self.0);
        self.mark_used(&mut stored, candidates);
        stored.exposure = stored.exposure.min(Exposure::Existence);
        std::mem::replace(&mut stored.object, object)
    }

    fn mark_used(&self, stored: &mut Stored, candidates: &Candidates) {
        match stored.usage {
            Usage::Untracked | Usage::Used => return,
            Usage::Idle { .. } => {}
            Usage::Settled => candidates.push(Candidate(Arc::downgrade(&self.0))),
        }
        stored.usage = Usage::Used;
    }
}

/// A slot that the next pass visits, unless its key is removed before.
pub(super) struct Candidate(Weak<Mutex<Stored>>);

impl Candidate {
    /// Packs the object if it has been idle since the last visit. Returns whether the slot needs
    /// another visit. An object that a reader holds is given up after `max_waits`. An early pass
    /// does not count as a wait, or a subscriber that is working through a large cache would leave
    /// most of it decoded.
    pub(super) fn visit(&self, codec: &Arc<dyn Codec>, is_early: bool, max_waits: u8) -> bool {
        let Some(slot) = self.0.upgrade() else {
            return false;
        };
        let mut stored = lock(&slot);
        let Usage::Idle { waits } = stored.usage else {
            stored.usage = Usage::Idle { waits: 0 };
            return true;
        };

        if stored.object.is::<Packed>() || Arc::strong_count(&stored.object) > 1 {
            let only = Arc::get_mut(&mut stored.object);
            let packed = only.and_then(|only| only.downcast_mut::<Packed>());
            if packed.is_some_and(Packed::release) || waits == max_waits {
                stored.usage = Usage::Settled;
                return false;
            }
            let waits = waits + u8::from(!is_early);
            stored.usage = Usage::Idle { waits };
            return true;
        }

        // Encode without the lock, for which a reader would wait while it holds the cache's.
        let object = stored.object.clone();
        drop(stored);
        let packed = Packed::new(&object, codec);

        let mut stored = lock(&slot);
        if stored.usage == Usage::Used {
            return true;
        }
        if let Some(packed) = packed {
            stored.object = Arc::new(packed);
        }
        stored.usage = Usage::Settled;
        false
    }
}

/// The slots of a cache that were used lately.
#[derive(Default)]
pub(super) struct Candidates {
    queue: Mutex<Vec<Candidate>>,
    filled: Notify,
}

impl Candidates {
    pub(super) fn push(&self, candidate: Candidate) {
        let mut queue = lock(&self.queue);
        queue.push(candidate);
        if queue.len() == 1 {
            drop(queue);
            self.filled.notify_one();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.queue).is_empty()
    }

    /// Waits until there is a candidate.
    pub(super) async fn filled(&self) {
        while self.is_empty() {
            self.filled.notified().await;
        }
    }

    pub(super) fn take(&self) -> Vec<Candidate> {
        std::mem::take(&mut *lock(&self.queue))
    }
}
