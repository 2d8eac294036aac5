//! Indexed in-memory caches with change subscriptions.

use crate::{Key, sync::lock};
use futures::{
    Stream, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
    task::AtomicWaker,
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt::Debug,
    pin::Pin,
    sync::{Arc, Mutex, Weak},
    task::{Context, Poll},
};
use tokio::sync::oneshot;

/// A change to a cache, as delivered to a subscriber. Undelivered changes to one key are coalesced.
#[derive(Debug)]
#[non_exhaustive]
pub enum Delta<T> {
    /// An object was added or updated.
    Upsert {
        /// The previous state delivered to this subscriber, if any.
        old: Option<Arc<T>>,
        /// The current state.
        new: Arc<T>,
    },
    /// An object was deleted. Holds its last delivered state.
    Delete(Arc<T>),
    /// All objects of the initial list have been delivered.
    Synced,
}

/// Read access to an indexed set of objects, like client-go's `IndexFn`.
///
/// Loops share one copy per process, as `Arc<dyn Cache<K, T>>`.
///
/// ```
/// use luthier_core::{Cache, MemoryCache};
///
/// let pods = MemoryCache::<u32, String>::synced().with_index("node", |node| vec![node.clone()]);
/// pods.put(1, "node-a".to_owned());
/// pods.put(2, "node-b".to_owned());
/// assert_eq!(pods.by_index("node", "node-a").len(), 1);
/// ```
pub trait Cache<K, T>: Debug + Send + Sync {
    /// Returns the object with `key`, if any.
    fn get(&self, key: &K) -> Option<Arc<T>>;
    /// Returns all objects, sorted by key.
    fn list(&self) -> Vec<Arc<T>>;
    /// Returns the objects that `index` maps to `value`, sorted by key. An unknown index is a
    /// mistake of the caller: [`MemoryCache`] logs it at `error` and yields none.
    fn by_index(&self, index: &str, value: &str) -> Vec<Arc<T>>;
    /// Streams the current objects, then [`Delta::Synced`], then every change. A slow subscriber
    /// blocks no writer and misses no key.
    fn subscribe(&self) -> BoxStream<'static, Delta<T>>;
    /// Subscribes to the objects that `index` maps to `value`. An object that stops matching is
    /// delivered as a deletion.
    fn subscribe_index(&self, index: &'static str, value: &str) -> BoxStream<'static, Delta<T>>;
    /// Waits until the cache has completed its initial sync.
    fn ready(&self) -> BoxFuture<'static, ()>;
    /// Waits until the cache has caught up with `version`, so that callers can read their own
    /// writes.
    fn observed(&self, version: u64) -> BoxFuture<'static, ()>;
}

type IndexFn<T> = Arc<dyn Fn(&T) -> Vec<String> + Send + Sync>;

/// An in-memory [`Cache`], filled directly or by an informer.
///
/// ```
/// use luthier_core::{Cache, MemoryCache};
///
/// let cache = MemoryCache::synced();
/// cache.put("replicas", 3);
/// assert_eq!(cache.get(&"replicas").as_deref(), Some(&3));
/// ```
#[doc(alias = "Indexer")]
pub struct MemoryCache<K, T> {
    state: Arc<Mutex<State<K, T>>>,
}

struct State<K, T> {
    objects: BTreeMap<K, Arc<T>>,
    indexes: BTreeMap<&'static str, (IndexFn<T>, BTreeMap<String, BTreeSet<K>>)>,
    /// Whether an unknown index has been logged. Later ones are not, to bound the log.
    logged_unknown_index: bool,
    all_subscribers: Vec<Weak<Subscriber<K, T>>>,
    index_subscribers: BTreeMap<(&'static str, String), Vec<Weak<Subscriber<K, T>>>>,
    synced: bool,
    version: u64,
    /// Waiters by the version they need. Each is woken once: with thousands of waiters, waking all
    /// of them on every change would cost more than the change.
    waiters: BTreeMap<u64, Vec<oneshot::Sender<()>>>,
}

impl<K, T> Debug for MemoryCache<K, T> {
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

impl<K: Key, T: Send + Sync + 'static> Default for MemoryCache<K, T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Key, T: Send + Sync + 'static> MemoryCache<K, T> {
    /// Creates an empty cache that is not ready until [`set_synced`](Self::set_synced) is called.
    pub fn new() -> Self {
        let state = State {
            objects: BTreeMap::new(),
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

    /// Creates an empty cache that is already synced.
    pub fn synced() -> Self {
        let cache = Self::new();
        cache.set_synced();
        cache
    }

    /// Adds the index `name`. `values` returns the index values of an object.
    pub fn with_index(
        self,
        name: &'static str,
        values: impl Fn(&T) -> Vec<String> + Send + Sync + 'static,
    ) -> Self {
        {
            let mut state = lock(&self.state);
            let mut indexed: BTreeMap<String, BTreeSet<K>> = BTreeMap::new();
            for (key, object) in &state.objects {
                for value in values(object) {
                    indexed.entry(value).or_default().insert(key.clone());
                }
            }
            state.indexes.insert(name, (Arc::new(values), indexed));
        }
        self
    }

    /// Returns whether the cache has the index `name`.
    pub fn has_index(&self, name: &str) -> bool {
        lock(&self.state).indexes.contains_key(name)
    }

    /// Returns whether the initial sync is complete.
    pub fn is_synced(&self) -> bool {
        lock(&self.state).synced
    }

    /// Inserts or replaces an object.
    pub fn put(&self, key: K, object: T) {
        self.put_arc(key, Arc::new(object));
    }

    /// Inserts or replaces an object that is already in an `Arc`.
    pub fn put_arc(&self, key: K, object: Arc<T>) {
        self.change(key, Some(object));
    }

    /// Removes the object with `key`, if any.
    pub fn remove(&self, key: &K) {
        self.change(key.clone(), None);
    }

    /// Removes all objects not in `keys`. Call it after a relist to drop deleted objects.
    pub fn retain(&self, keys: &BTreeSet<K>) {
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

    /// Marks the initial sync as complete.
    pub fn set_synced(&self) {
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

    /// Records that all changes up to `version` have been applied.
    pub fn advance(&self, version: u64) {
        let released = {
            let mut state = lock(&self.state);
            state.version = state.version.max(version);
            state.reached()
        };
        wake(released);
    }

    /// Sets the version back to `version`, for a source that has lost its latest changes. Releases
    /// all waiters in [`Cache::observed`], because their writes may have been lost.
    pub fn rewind(&self, version: u64) {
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

    fn change(&self, key: K, new: Option<Arc<T>>) {
        let mut state = lock(&self.state);
        let old = match &new {
            Some(o) => state.objects.insert(key.clone(), o.clone()),
            None => state.objects.remove(&key),
        };
        if old.is_none() && new.is_none() {
            return;
        }
        let mut deliveries: Vec<(Arc<Subscriber<K, T>>, Option<Arc<T>>, Option<Arc<T>>)> = vec![];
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

    /// Streams the current keys, then `None` to mark the initial sync, then each changed key.
    pub(crate) fn changed_keys(&self) -> impl Stream<Item = Option<K>> + Send + use<K, T> {
        self.subscription(None).map(|(key, _)| key)
    }

    fn subscription(&self, only: Option<(&'static str, &str)>) -> Subscription<K, T> {
        let s = Arc::new(Subscriber {
            pending: Mutex::default(),
            waker: AtomicWaker::new(),
        });
        let mut state = lock(&self.state);
        let index_key = only.map(|(index, value)| (index, value.to_owned()));
        let initial: Vec<(K, Arc<T>)> = match &index_key {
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
}

impl<K: Key, T> State<K, T> {
    /// Removes and returns the waiters whose version has been reached.
    fn reached(&mut self) -> BTreeMap<u64, Vec<oneshot::Sender<()>>> {
        if !self.synced {
            return BTreeMap::new();
        }
        let later = self.waiters.split_off(&self.version.saturating_add(1));
        std::mem::replace(&mut self.waiters, later)
    }

    fn subscribers(&self) -> Vec<Arc<Subscriber<K, T>>> {
        self.all_subscribers
            .iter()
            .chain(self.index_subscribers.values().flatten())
            .filter_map(Weak::upgrade)
            .collect()
    }

    fn check_index(&mut self, index: &str) -> &Self {
        if !self.indexes.contains_key(index) && !self.logged_unknown_index {
            self.logged_unknown_index = true;
            let (objects, known) = (std::any::type_name::<T>(), self.indexes.keys());
            tracing::error!("the cache of {objects} has no index {index:?}, only {known:?}");
        }
        self
    }

    fn indexed(&self, index: &str, value: &str) -> impl Iterator<Item = (&K, &Arc<T>)> {
        let keys = self
            .indexes
            .get(index)
            .and_then(|(_, indexed)| indexed.get(value));
        keys.into_iter()
            .flatten()
            .filter_map(|k| self.objects.get_key_value(k))
    }
}

impl<K: Key, T: Send + Sync + 'static> Cache<K, T> for MemoryCache<K, T> {
    fn get(&self, key: &K) -> Option<Arc<T>> {
        lock(&self.state).objects.get(key).cloned()
    }

    fn list(&self) -> Vec<Arc<T>> {
        lock(&self.state).objects.values().cloned().collect()
    }

    fn by_index(&self, index: &str, value: &str) -> Vec<Arc<T>> {
        lock(&self.state)
            .check_index(index)
            .indexed(index, value)
            .map(|(_, o)| o.clone())
            .collect()
    }

    fn subscribe(&self) -> BoxStream<'static, Delta<T>> {
        self.subscription(None).map(|(_, delta)| delta).boxed()
    }

    fn subscribe_index(&self, index: &'static str, value: &str) -> BoxStream<'static, Delta<T>> {
        self.subscription(Some((index, value)))
            .map(|(_, delta)| delta)
            .boxed()
    }

    fn ready(&self) -> BoxFuture<'static, ()> {
        self.observed(0)
    }

    fn observed(&self, version: u64) -> BoxFuture<'static, ()> {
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

fn wake(waiters: BTreeMap<u64, Vec<oneshot::Sender<()>>>) {
    for one in waiters.into_values().flatten() {
        let _ = one.send(()); // the waiter may have been dropped
    }
}

enum Notification<K, T> {
    Changed(K, Option<Arc<T>>, Option<Arc<T>>),
    Synced,
}

struct Subscriber<K, T> {
    pending: Mutex<Pending<K, T>>,
    waker: AtomicWaker,
}

/// A subscriber's undelivered changes: at most one per key, in order of first change. `None` in
/// `order` represents [`Delta::Synced`].
struct Pending<K, T> {
    order: VecDeque<Option<K>>,
    changes: BTreeMap<K, (Option<Arc<T>>, Option<Arc<T>>)>,
}

impl<K, T> Default for Pending<K, T> {
    fn default() -> Self {
        Self {
            order: VecDeque::new(),
            changes: BTreeMap::new(),
        }
    }
}

impl<K: Key, T> Subscriber<K, T> {
    fn push(&self, notification: Notification<K, T>) {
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

    fn pop(&self) -> Option<(Option<K>, Delta<T>)> {
        let mut p = lock(&self.pending);
        loop {
            let Some(key) = p.order.pop_front()? else {
                return Some((None, Delta::Synced));
            };
            match p
                .changes
                .remove(&key)
                .expect("a queued key should have a pending change")
            {
                (old, Some(new)) => return Some((Some(key), Delta::Upsert { old, new })),
                (Some(old), None) => return Some((Some(key), Delta::Delete(old))),
                (None, None) => {} // added and deleted before delivery
            }
        }
    }
}

struct Subscription<K, T> {
    subscriber: Arc<Subscriber<K, T>>,
    _cache: Arc<Mutex<State<K, T>>>,
}

impl<K: Key, T> Stream for Subscription<K, T> {
    type Item = (Option<K>, Delta<T>);
    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.subscriber.waker.register(cx.waker());
        match self.subscriber.pop() {
            Some(item) => Poll::Ready(Some(item)),
            None => Poll::Pending,
        }
    }
}

/// A permanently empty cache, to stand in for a disabled component.
impl<K: Key, T: Send + Sync + 'static> Cache<K, T> for () {
    fn get(&self, _: &K) -> Option<Arc<T>> {
        None
    }
    fn list(&self) -> Vec<Arc<T>> {
        vec![]
    }
    fn by_index(&self, _: &str, _: &str) -> Vec<Arc<T>> {
        vec![]
    }
    fn subscribe(&self) -> BoxStream<'static, Delta<T>> {
        stream::iter([Delta::Synced])
            .chain(stream::pending())
            .boxed()
    }
    fn subscribe_index(&self, _: &'static str, _: &str) -> BoxStream<'static, Delta<T>> {
        Cache::<K, T>::subscribe(self)
    }
    fn ready(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
    fn observed(&self, _: u64) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn next<T>(s: &mut BoxStream<'static, Delta<T>>) -> Option<Delta<T>> {
        s.next().now_or_never().flatten()
    }

    #[test]
    fn undelivered_changes_to_one_key_are_coalesced() {
        let c = MemoryCache::<u8, u32>::synced();
        c.put(1, 10);
        let mut s = c.subscribe();
        assert!(matches!(next(&mut s), Some(Delta::Upsert { old: None, new }) if *new == 10));
        assert!(matches!(next(&mut s), Some(Delta::Synced)));
        c.put(1, 11);
        c.put(1, 12);
        c.put(2, 20);
        c.remove(&2);
        assert!(
            matches!(next(&mut s), Some(Delta::Upsert { old: Some(o), new }) if *o == 10 && *new == 12)
        );
        assert!(
            next(&mut s).is_none(),
            "an object added and deleted before delivery should be skipped"
        );
        c.remove(&1);
        assert!(matches!(next(&mut s), Some(Delta::Delete(o)) if *o == 12));
    }

    #[test]
    fn index_and_its_subscribers_track_updates() {
        let c =
            MemoryCache::<u8, u32>::synced().with_index("parity", |n| vec![(n % 2).to_string()]);
        c.put(1, 10);
        c.put(2, 12);
        let mut s = c.subscribe_index("parity", "0");
        assert!(matches!(next(&mut s), Some(Delta::Upsert { .. })));
        assert!(matches!(next(&mut s), Some(Delta::Upsert { .. })));
        assert!(matches!(next(&mut s), Some(Delta::Synced)));
        c.put(1, 11);
        assert_eq!(c.by_index("parity", "0").len(), 1);
        assert_eq!(c.by_index("parity", "1").len(), 1);
        assert!(matches!(next(&mut s), Some(Delta::Delete(o)) if *o == 10));
        c.put(1, 13);
        assert!(next(&mut s).is_none());
    }

    #[tokio::test]
    async fn observed_waits_for_the_version() {
        let c = MemoryCache::<u8, u32>::synced();
        let mut seen = c.observed(5);
        assert!((&mut seen).now_or_never().is_none());
        c.advance(4);
        assert!((&mut seen).now_or_never().is_none());
        c.advance(7);
        seen.await;
    }
}
