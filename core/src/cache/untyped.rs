//! The state of a `MemoryCache`, without the type of its objects.
//!
//! A program caches dozens of types under one type of key. They share one compiled copy of the maps
//! in this module.

use super::{
    index::{Index, IndexFn, missing_from},
    packed::{Codec, Object, needs_decoding, unpacked},
    packer::Packer,
    slot::{Candidates, Exposure, Slot, Slots},
    subscriber::{HashedKey, Notification, Subscriber},
    table::{Table, hash_of},
};
use crate::Key;
use futures::{Stream, future::BoxFuture};
use luthier_env::lock;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    pin::Pin,
    sync::{Arc, Mutex, Weak},
    task::{Context, Poll},
};
use tokio::sync::oneshot;

pub(super) struct UntypedCache<K> {
    state: Arc<Mutex<State<K>>>,
    candidates: Arc<Candidates>,
}

struct State<K> {
    objects: Table<K>,
    packer: Option<Packer>,
    type_name: &'static str,
    indexes: BTreeMap<&'static str, Index<K>>,
    /// Whether an unknown index has been logged. Later ones are not, to bound the log.
    logged_unknown_index: bool,
    all_subscribers: Vec<Weak<Subscriber<K>>>,
    index_subscribers: BTreeMap<(&'static str, String), Vec<Weak<Subscriber<K>>>>,
    /// The number of counts that found an object. It wraps.
    counts: u32,
    synced: bool,
    version: u64,
    /// Waiters by the version they need. Each is woken once: with thousands of waiters, waking all
    /// of them on every change would cost more than the change.
    waiters: BTreeMap<u64, Vec<oneshot::Sender<()>>>,
}

impl<K> Debug for UntypedCache<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = lock(&self.state);
        write!(
            f,
            "MemoryCache({} objects, version {})",
            state.objects.ordered().len(),
            state.version
        )
    }
}

impl<K: Key> UntypedCache<K> {
    pub(super) fn new(type_name: &'static str) -> Self {
        let state = State {
            objects: Table::new(),
            packer: None,
            type_name,
            indexes: BTreeMap::new(),
            logged_unknown_index: false,
            all_subscribers: vec![],
            index_subscribers: BTreeMap::new(),
            counts: 0,
            synced: false,
            version: 0,
            waiters: BTreeMap::new(),
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            candidates: Arc::default(),
        }
    }

    pub(super) fn set_packer(&self, packer: Packer) {
        let mut state = lock(&self.state);
        assert!(state.packer.is_none(), "with_packing was called twice");
        state.packer = Some(packer);
    }

    /// Returns the codec, once the cache has begun to pack.
    pub(super) fn codec_in_use(&self) -> Option<Arc<dyn Codec>> {
        let state = lock(&self.state);
        let running = state.packer.as_ref().filter(|packer| packer.is_running());
        running.map(Packer::codec)
    }

    #[cfg(test)]
    pub(super) fn candidates(&self) -> &Candidates {
        &self.candidates
    }

    pub(super) fn add_index(&self, name: &'static str, values: IndexFn) {
        lock(&self.state).indexes.insert(name, Index::new(values));
    }

    pub(super) fn has_index(&self, name: &str) -> bool {
        lock(&self.state).indexes.contains_key(name)
    }

    pub(super) fn is_synced(&self) -> bool {
        lock(&self.state).synced
    }

    pub(super) fn retain(&self, keys: &BTreeSet<K>) {
        let deleted: Vec<K> = lock(&self.state)
            .objects
            .ordered()
            .keys()
            .filter(|key| !keys.contains(&***key))
            .map(|key| K::clone(key))
            .collect();
        for key in deleted {
            self.change(key, None);
        }
    }

    pub(super) fn set_synced(&self) {
        let (woken, released) = {
            let mut state = lock(&self.state);
            if std::mem::replace(&mut state.synced, true) {
                return;
            }
            state.start_packer(&self.candidates);
            (state.subscribers(), state.reached())
        };
        for subscriber in woken {
            subscriber.push_synced();
        }
        wake(released);
    }

    pub(super) fn advance(&self, version: u64) {
        let released = {
            let mut state = lock(&self.state);
            state.version = state.version.max(version);
            state.reached()
        };
        wake(released);
    }

    pub(super) fn rewind(&self, version: u64) {
        let released = {
            let mut state = lock(&self.state);
            state.version = version;
            if !state.synced {
                return;
            }
            std::mem::take(&mut state.waiters)
        };
        wake(released);
    }

    pub(super) fn change(&self, key: K, new: Option<Object>) {
        let hash = hash_of(&key);

        // Push while holding the lock, so that subscribers receive the changes to a key in order.
        let mut state = lock(&self.state);
        if let Some(old) = state.undecoded(hash, &key) {
            // The indexes will read it.
            drop(state);
            unpacked(&old);
            state = lock(&self.state);
        }
        let Some(change) = state.store(hash, key, new, &self.candidates) else {
            return;
        };

        let key = HashedKey::new(hash, change.key.clone());
        state.all_subscribers.retain(|subscriber| {
            let Some(subscriber) = subscriber.upgrade() else {
                return false;
            };
            subscriber.push(
                &key,
                change.old.as_ref(),
                change.new.as_ref(),
                change.exposure,
            );
            true
        });
        state.update_indexes(&change, &key);
    }

    pub(super) fn subscription(
        &self,
        only: Option<(&'static str, &str)>,
        keeps_steps: bool,
    ) -> Subscription<K> {
        let mut state = lock(&self.state);
        let subscriber = Arc::new(match only {
            None => Subscriber::new(state.objects.ordered(), &self.candidates, keeps_steps),
            Some((index, value)) => Subscriber::new(
                state.indexed(index, value).unwrap_or(&Slots::new()),
                &self.candidates,
                keeps_steps,
            ),
        });
        if state.synced {
            subscriber.push_synced();
        }

        let subscribers = match only {
            None => &mut state.all_subscribers,
            Some((index, value)) => {
                let subscribers = state.index_subscribers.entry((index, value.to_owned()));
                subscribers.or_default()
            }
        };
        subscribers.push(Arc::downgrade(&subscriber));

        // Subscribers keep the cache alive, because an ended stream would look like an idle one.
        Subscription {
            subscriber,
            _cache: self.state.clone(),
        }
    }

    pub(super) fn get(&self, key: &K) -> Option<Object> {
        let hash = hash_of(key);
        let state = lock(&self.state);
        let (_, slot) = state.objects.get(hash, key)?;
        Some(slot.get(&self.candidates))
    }

    /// Returns the object of `key` without counting that as a use.
    pub(super) fn peek(&self, key: &K) -> Option<Object> {
        let hash = hash_of(key);
        let state = lock(&self.state);
        state.objects.get(hash, key).map(|(_, slot)| slot.peek())
    }

    pub(super) fn list(&self) -> Vec<Object> {
        self.get_all(lock(&self.state).objects.ordered())
    }

    pub(super) fn by_index(&self, index: &str, value: &str) -> Vec<Object> {
        let mut state = lock(&self.state);
        let slots = state.indexed(index, value);
        slots.map_or_else(Vec::new, |slots| self.get_all(slots))
    }

    fn get_all(&self, slots: &Slots<K>) -> Vec<Object> {
        let get = |slot: &Slot| slot.get(&self.candidates);
        slots.values().map(get).collect()
    }

    pub(super) fn count(&self, index: &str, value: &str) -> usize {
        let mut state = lock(&self.state);
        let count = state.indexed(index, value).map_or(0, Slots::len);
        state.counts = state.counts.wrapping_add(u32::from(count > 0));
        count
    }

    pub(super) fn observed(&self, version: u64) -> BoxFuture<'static, ()> {
        // Keep the state alive: a dropped sender would be mistaken for reaching the version.
        let state = self.state.clone();
        Box::pin(async move {
            let reached = {
                let mut state = lock(&state);
                if state.synced && state.version >= version {
                    return;
                }
                let (wake, reached) = oneshot::channel();
                state.waiters.entry(version).or_default().push(wake);
                reached
            };
            let _ = reached.await;
        })
    }
}

impl<K: Key> State<K> {
    /// Removes and returns the waiters whose version has been reached.
    fn reached(&mut self) -> BTreeMap<u64, Vec<oneshot::Sender<()>>> {
        let earliest = self.waiters.first_key_value();
        if !self.synced || earliest.is_none_or(|(version, _)| *version > self.version) {
            return BTreeMap::new();
        }
        let later = self.waiters.split_off(&self.version.saturating_add(1));
        std::mem::replace(&mut self.waiters, later)
    }

    fn start_packer(&mut self, candidates: &Arc<Candidates>) {
        if let Some(packer) = &mut self.packer {
            packer.start_if_large(self.objects.ordered(), candidates);
        }
    }

    fn subscribers(&self) -> Vec<Arc<Subscriber<K>>> {
        self.all_subscribers
            .iter()
            .chain(self.index_subscribers.values().flatten())
            .filter_map(Weak::upgrade)
            .collect()
    }

    /// Returns the objects that `index` maps to `value`. Logs the first unknown index.
    fn indexed(&mut self, index: &str, value: &str) -> Option<&Slots<K>> {
        if !self.indexes.contains_key(index) && !self.logged_unknown_index {
            self.logged_unknown_index = true;
            let objects = self.type_name;
            let known = self.indexes.keys();
            tracing::error!("the cache of {objects} has no index {index:?}, only {known:?}");
        }
        self.indexes
            .get_mut(index)?
            .find(self.objects.ordered(), value)
    }

    /// Returns the object of `key`, if it exists only in its packed form.
    fn undecoded(&self, hash: u64, key: &K) -> Option<Object> {
        if !self.packer.as_ref().is_some_and(Packer::is_running) {
            return None;
        }
        let (_, slot) = self.objects.get(hash, key)?;
        Some(slot.peek()).filter(needs_decoding)
    }

    /// Sets or removes the object of `key`. Returns `None` if there was nothing to remove.
    fn store(
        &mut self,
        hash: u64,
        key: K,
        new: Option<Object>,
        candidates: &Arc<Candidates>,
    ) -> Option<Change<K>> {
        let Some(object) = new.clone() else {
            let (key, slot) = self.objects.remove(hash, &key)?;
            let old = Some(slot.peek());
            return Some(Change {
                key,
                exposure: slot.exposure(self.counts),
                slot,
                old,
                new,
            });
        };

        if let Some((key, slot)) = self.objects.get(hash, &key) {
            return Some(Change {
                key: key.clone(),
                exposure: slot.exposure(self.counts),
                slot: slot.clone(),
                old: Some(slot.replace(object, candidates)),
                new,
            });
        }

        let key = Arc::new(key);
        let slot = Slot::new(object, self.counts);
        self.objects.insert(hash, &key, &slot);
        if let Some(packer) = &mut self.packer {
            packer.added(&slot, self.objects.ordered(), candidates);
        }
        Some(Change {
            key,
            exposure: Exposure::Unread,
            slot,
            old: None,
            new,
        })
    }

    /// Applies a change to the indexes in use, and pushes it to the subscribers of their values.
    fn update_indexes(&mut self, change: &Change<K>, key: &HashedKey<K>) {
        let in_use = self.indexes.iter_mut();
        for (&name, index) in in_use.filter(|(_, index)| index.is_built()) {
            let before = index.values_of(change.old.as_ref());
            let after = index.values_of(change.new.as_ref());
            if before != after {
                index.update(&change.key, &change.slot, &before, &after);
            }
            if self.index_subscribers.is_empty() {
                continue;
            }

            for value in before.iter().chain(missing_from(&before, &after)) {
                let topic = (name, value.clone());
                let Some(subscribers) = self.index_subscribers.get_mut(&topic) else {
                    continue;
                };
                let old = change.old.as_ref().filter(|_| before.contains(value));
                let new = change.new.as_ref().filter(|_| after.contains(value));
                subscribers.retain(|subscriber| {
                    let Some(subscriber) = subscriber.upgrade() else {
                        return false;
                    };
                    subscriber.push(key, old, new, change.exposure);
                    true
                });
                if subscribers.is_empty() {
                    self.index_subscribers.remove(&topic);
                }
            }
        }
    }
}

/// A change of one key, with at least one of the two objects.
struct Change<K> {
    key: Arc<K>,
    /// The exposure of `old`.
    exposure: Exposure,
    slot: Slot,
    old: Option<Object>,
    new: Option<Object>,
}

fn wake(waiters: BTreeMap<u64, Vec<oneshot::Sender<()>>>) {
    for one in waiters.into_values().flatten() {
        let _ = one.send(()); // the waiter may have been dropped
    }
}

pub(super) struct Subscription<K> {
    subscriber: Arc<Subscriber<K>>,
    _cache: Arc<Mutex<State<K>>>,
}

impl<K: Key> Stream for Subscription<K> {
    type Item = Notification<K>;
    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.subscriber.poll(cx).map(Some)
    }
}
