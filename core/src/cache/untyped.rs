//! The state of a `MemoryCache`, without the type of its objects.
//!
//! A program caches dozens of types under one type of key. They share one compiled copy of the maps
//! in this module.

use crate::{Key, sync::lock};
use futures::{Stream, future::BoxFuture, task::AtomicWaker};
use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt::Debug,
    pin::Pin,
    sync::{Arc, Mutex, Weak},
    task::{Context, Poll},
};
use tokio::sync::oneshot;

pub(super) type Object = Arc<dyn Any + Send + Sync>;
type IndexFn = Box<dyn Fn(&dyn Any) -> Vec<String> + Send + Sync>;

pub(super) struct UntypedCache<K> {
    state: Arc<Mutex<State<K>>>,
}

struct State<K> {
    objects: BTreeMap<K, Object>,
    type_name: &'static str,
    indexes: BTreeMap<&'static str, (IndexFn, BTreeMap<String, BTreeSet<K>>)>,
    /// Whether an unknown index has been logged. Later ones are not, to bound the log.
    logged_unknown_index: bool,
    all_subscribers: Vec<Weak<Subscriber<K>>>,
    index_subscribers: BTreeMap<(&'static str, String), Vec<Weak<Subscriber<K>>>>,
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
            state.objects.len(),
            state.version
        )
    }
}

impl<K: Key> UntypedCache<K> {
    pub(super) fn new(type_name: &'static str) -> Self {
        let state = State {
            objects: BTreeMap::new(),
            type_name,
            indexes: BTreeMap::new(),
            logged_unknown_index: false,
            all_subscribers: vec![],
            index_subscribers: BTreeMap::new(),
            synced: false,
            version: 0,
            waiters: BTreeMap::new(),
        };
        Self {
            state: Arc::new(Mutex::new(state)),
        }
    }

    pub(super) fn add_index(&self, name: &'static str, values: IndexFn) {
        let mut state = lock(&self.state);
        let mut indexed: BTreeMap<String, BTreeSet<K>> = BTreeMap::new();
        for (key, object) in &state.objects {
            for value in values(&**object) {
                indexed.entry(value).or_default().insert(key.clone());
            }
        }
        state.indexes.insert(name, (values, indexed));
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
            .keys()
            .filter(|k| !keys.contains(k))
            .cloned()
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
            (state.subscribers(), state.reached())
        };
        for s in woken {
            s.push(Notification::Synced);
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
        let mut state = lock(&self.state);
        let old = match &new {
            Some(o) => state.objects.insert(key.clone(), o.clone()),
            None => state.objects.remove(&key),
        };
        if old.is_none() && new.is_none() {
            return;
        }
        let mut deliveries: Vec<(Arc<Subscriber<K>>, Option<Object>, Option<Object>)> = vec![];
        state.all_subscribers.retain(|w| {
            w.upgrade()
                .map(|s| deliveries.push((s, old.clone(), new.clone())))
                .is_some()
        });
        let State {
            indexes,
            index_subscribers,
            ..
        } = &mut *state;
        for (&name, (values, indexed)) in indexes.iter_mut() {
            let before: BTreeSet<String> = old
                .as_deref()
                .map(|o| values(o))
                .unwrap_or_default()
                .into_iter()
                .collect();
            let after: BTreeSet<String> = new
                .as_deref()
                .map(|o| values(o))
                .unwrap_or_default()
                .into_iter()
                .collect();
            for value in before.difference(&after) {
                if let Some(keys) = indexed.get_mut(value) {
                    keys.remove(&key);
                    if keys.is_empty() {
                        indexed.remove(value);
                    }
                }
            }
            for value in after.difference(&before) {
                indexed
                    .entry(value.clone())
                    .or_default()
                    .insert(key.clone());
            }
            if index_subscribers.is_empty() {
                continue;
            }
            for value in before.union(&after) {
                let index_key = (name, value.clone());
                let Some(list) = index_subscribers.get_mut(&index_key) else {
                    continue;
                };
                let (was, is) = (before.contains(value), after.contains(value));
                list.retain(|w| {
                    let Some(s) = w.upgrade() else { return false };
                    deliveries.push((s, old.clone().filter(|_| was), new.clone().filter(|_| is)));
                    true
                });
                if list.is_empty() {
                    index_subscribers.remove(&index_key);
                }
            }
        }
        // Push while holding the lock, so that subscribers receive the changes to a key in order.
        for (s, old, new) in deliveries {
            s.push(Notification::Changed(key.clone(), old, new));
        }
    }

    pub(super) fn subscription(&self, only: Option<(&'static str, &str)>) -> Subscription<K> {
        let s = Arc::new(Subscriber {
            pending: Mutex::default(),
            waker: AtomicWaker::new(),
        });
        let mut state = lock(&self.state);
        let index_key = only.map(|(index, value)| (index, value.to_owned()));
        let initial: Vec<(K, Object)> = match &index_key {
            None => state
                .objects
                .iter()
                .map(|(k, o)| (k.clone(), o.clone()))
                .collect(),
            Some((index, value)) => state
                .check_index(index)
                .indexed(index, value)
                .map(|(k, o)| (k.clone(), o.clone()))
                .collect(),
        };
        for (key, object) in initial {
            s.push(Notification::Changed(key, None, Some(object)));
        }
        if state.synced {
            s.push(Notification::Synced);
        }
        match index_key {
            None => state.all_subscribers.push(Arc::downgrade(&s)),
            Some(index_key) => state
                .index_subscribers
                .entry(index_key)
                .or_default()
                .push(Arc::downgrade(&s)),
        }
        // Subscribers keep the cache alive, because an ended stream would look like an idle one.
        Subscription {
            subscriber: s,
            _cache: self.state.clone(),
        }
    }

    pub(super) fn get(&self, key: &K) -> Option<Object> {
        lock(&self.state).objects.get(key).cloned()
    }

    pub(super) fn list(&self) -> Vec<Object> {
        lock(&self.state).objects.values().cloned().collect()
    }

    pub(super) fn by_index(&self, index: &str, value: &str) -> Vec<Object> {
        lock(&self.state)
            .check_index(index)
            .indexed(index, value)
            .map(|(_, o)| o.clone())
            .collect()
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
        if !self.synced {
            return BTreeMap::new();
        }
        let later = self.waiters.split_off(&self.version.saturating_add(1));
        std::mem::replace(&mut self.waiters, later)
    }

    fn subscribers(&self) -> Vec<Arc<Subscriber<K>>> {
        self.all_subscribers
            .iter()
            .chain(self.index_subscribers.values().flatten())
            .filter_map(Weak::upgrade)
            .collect()
    }

    fn check_index(&mut self, index: &str) -> &Self {
        if !self.indexes.contains_key(index) && !self.logged_unknown_index {
            self.logged_unknown_index = true;
            let (objects, known) = (self.type_name, self.indexes.keys());
            tracing::error!("the cache of {objects} has no index {index:?}, only {known:?}");
        }
        self
    }

    fn indexed(&self, index: &str, value: &str) -> impl Iterator<Item = (&K, &Object)> {
        let keys = self
            .indexes
            .get(index)
            .and_then(|(_, indexed)| indexed.get(value));
        keys.into_iter()
            .flatten()
            .filter_map(|k| self.objects.get_key_value(k))
    }
}

fn wake(waiters: BTreeMap<u64, Vec<oneshot::Sender<()>>>) {
    for one in waiters.into_values().flatten() {
        let _ = one.send(()); // the waiter may have been dropped
    }
}

pub(super) enum Notification<K> {
    /// A key with its old and new object, of which at least one is present.
    Changed(K, Option<Object>, Option<Object>),
    Synced,
}

struct Subscriber<K> {
    pending: Mutex<Pending<K>>,
    waker: AtomicWaker,
}

/// A subscriber's undelivered changes: at most one per key, in order of first change. `None` in
/// `order` represents [`Notification::Synced`].
struct Pending<K> {
    order: VecDeque<Option<K>>,
    changes: BTreeMap<K, (Option<Object>, Option<Object>)>,
}

impl<K> Default for Pending<K> {
    fn default() -> Self {
        Self {
            order: VecDeque::new(),
            changes: BTreeMap::new(),
        }
    }
}

impl<K: Key> Subscriber<K> {
    fn push(&self, notification: Notification<K>) {
        {
            let mut p = lock(&self.pending);
            match notification {
                Notification::Synced => p.order.push_back(None),
                Notification::Changed(key, old, new) => match p.changes.get_mut(&key) {
                    Some((_, newest)) => *newest = new,
                    None => {
                        p.changes.insert(key.clone(), (old, new));
                        p.order.push_back(Some(key));
                    }
                },
            }
        }
        self.waker.wake();
    }

    fn pop(&self) -> Option<Notification<K>> {
        let mut p = lock(&self.pending);
        loop {
            let Some(key) = p.order.pop_front()? else {
                return Some(Notification::Synced);
            };
            match p
                .changes
                .remove(&key)
                .expect("a queued key should have a pending change")
            {
                (None, None) => {} // added and deleted before delivery
                (old, new) => return Some(Notification::Changed(key, old, new)),
            }
        }
    }
}

pub(super) struct Subscription<K> {
    subscriber: Arc<Subscriber<K>>,
    _cache: Arc<Mutex<State<K>>>,
}

impl<K: Key> Stream for Subscription<K> {
    type Item = Notification<K>;
    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.subscriber.waker.register(cx.waker());
        match self.subscriber.pop() {
            Some(item) => Poll::Ready(Some(item)),
            None => Poll::Pending,
        }
    }
}
