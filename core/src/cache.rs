//! Indexed in-memory caches with change subscriptions.

#[cfg(test)]
mod deletion_tests;
mod growth;
mod index;
mod packed;
mod packer;
#[cfg(test)]
mod packing_tests;
mod slot;
mod subscriber;
mod table;
mod untyped;

use crate::Key;
use futures::{
    Stream, StreamExt,
    future::{BoxFuture, ready},
    stream::{self, BoxStream},
};
use growth::Growth;
use luthier_env::Env;
use packed::{Object, Packed, TypedCodec, keep_decoded, peeked, unpacked};
use packer::Packer;
use std::{collections::BTreeSet, fmt::Debug, iter::once, marker::PhantomData, sync::Arc};
use subscriber::{Merged, Notification};
use untyped::UntypedCache;

pub use packer::Packing;

const WRONG_TYPE: &str = "a cache should hold objects of one type";

/// A change to a cache, as delivered to a subscriber. Undelivered updates of a key are coalesced.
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

/// Read access to an indexed set of objects, like client-go's `Indexer`.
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
    /// Returns the number of objects that `index` maps to `value`. [`MemoryCache`] and informers
    /// do not visit them for that.
    fn count(&self, index: &str, value: &str) -> usize {
        self.by_index(index, value).len()
    }
    /// Streams the current objects, then [`Delta::Synced`], then every change. A slow subscriber
    /// blocks no writer and misses no key.
    ///
    /// # Guarantees
    /// An object that is added and deleted before delivery arrives as an upsert of its last state
    /// and then a deletion, so a loop that has read it meanwhile is woken to undo its work. A
    /// deletion is never merged with the addition of a successor.
    ///
    /// # Caveats
    /// Once 1,024 deleted objects wait for one subscriber, [`MemoryCache`] and informers keep only
    /// those that may have been read or counted, and at most 16 for a key. Drop a stream that you
    /// no longer poll.
    fn subscribe(&self) -> BoxStream<'static, Delta<T>>;
    /// Subscribes to the objects that `index` maps to `value`. An object that stops matching is
    /// delivered as a deletion.
    fn subscribe_index(&self, index: &'static str, value: &str) -> BoxStream<'static, Delta<T>>;
    /// Subscribes to all objects, or to those of an index and a value, and leaves out the updates
    /// for which `matters(old, new)` is false.
    ///
    /// [`MemoryCache`] and informers ask about each of the updates that they coalesce, or deliver
    /// them unasked if there are many. A change that is undone at once thus still wakes a loop,
    /// which may have read the state in between.
    fn subscribe_when(
        &self,
        index: Option<(&'static str, &str)>,
        matters: Arc<dyn Fn(&T, &T) -> bool + Send + Sync>,
    ) -> BoxStream<'static, Delta<T>>
    where
        T: Send + Sync + 'static,
    {
        let deltas = match index {
            Some((index, value)) => self.subscribe_index(index, value),
            None => self.subscribe(),
        };
        let passes = move |delta: &Delta<T>| match delta {
            Delta::Upsert {
                old: Some(old),
                new,
            } => matters(old, new),
            _ => true,
        };
        deltas.filter(move |delta| ready(passes(delta))).boxed()
    }
    /// Waits until the cache has completed its initial sync.
    fn ready(&self) -> BoxFuture<'static, ()>;
    /// Waits until the cache has synced only in part, because it is forbidden to read the rest. The
    /// result returns whether the part that would hold a key has synced by now.
    ///
    /// For a cache that syncs as a whole it never completes, which is the default.
    fn ready_in_part(&self) -> BoxFuture<'static, Box<dyn Fn(&K) -> bool + Send + Sync>>
    where
        K: 'static,
    {
        Box::pin(std::future::pending())
    }
    /// Waits until the cache has caught up with `version`, so that callers can read their own
    /// writes.
    fn observed(&self, version: u64) -> BoxFuture<'static, ()>;
}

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
    untyped: UntypedCache<K>,
    objects: PhantomData<fn(T) -> T>,
}

impl<K, T> Debug for MemoryCache<K, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.untyped.fmt(f)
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
        Self {
            untyped: UntypedCache::new(std::any::type_name::<T>()),
            objects: PhantomData,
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
        let cache = self.with_lazy_index(name, values);
        cache.untyped.count(name, ""); // its first use
        cache
    }

    /// Adds an index that is built at its first use, and costs nothing before.
    ///
    /// That reader calls `values` for all objects, so it must neither panic nor take a lock.
    pub fn with_lazy_index(
        self,
        name: &'static str,
        values: impl Fn(&T) -> Vec<String> + Send + Sync + 'static,
    ) -> Self {
        self.untyped.add_index(
            name,
            Box::new(move |object| values(object.downcast_ref().expect(WRONG_TYPE))),
        );
        self
    }

    /// Makes the cache replace each idle object by the result of `encode`, and `decode` it when it
    /// is next read. Both must depend on their argument alone.
    ///
    /// # Guarantees
    /// Readers and subscribers get the same values as without packing. An object stays as it is
    /// while a reader holds its `Arc`, and if it does not decode to an equal one. The work is in
    /// proportion to the objects that were used; a cache at rest sets no timer.
    ///
    /// While the cache is first filled or all of it is read in turn, an object also counts as idle
    /// once 10,000 to 20,000 others were added or decoded since its last use.
    ///
    /// # Caveats
    /// The first use of a lazy index decodes each packed object under the cache's lock. A `Weak`
    /// does not keep an object from being packed. An object that a reader holds for more than five
    /// minutes, or 255 idle times, is not packed before its next use.
    ///
    /// # Panics
    /// Panics if called twice. The [`put`](Self::put) or [`set_synced`](Self::set_synced) with which
    /// packing begins spawns a task, and panics outside a runtime.
    pub fn with_packing(
        self,
        env: &Env,
        packing: Packing,
        encode: fn(&T) -> Option<Vec<u8>>,
        decode: fn(&[u8]) -> Option<T>,
    ) -> Self
    where
        T: PartialEq,
    {
        let codec = Arc::new(TypedCodec {
            encode,
            decode,
            growth: Growth::default(),
        });
        let packer = Packer::new(env.clone(), packing, codec);
        self.untyped.set_packer(packer);
        self
    }

    /// Returns whether the cache has the index `name`.
    pub fn has_index(&self, name: &str) -> bool {
        self.untyped.has_index(name)
    }

    /// Returns whether the initial sync is complete.
    pub fn is_synced(&self) -> bool {
        self.untyped.is_synced()
    }

    /// Inserts or replaces an object.
    pub fn put(&self, key: K, object: T) {
        self.put_arc(key, Arc::new(object));
    }

    /// Inserts or replaces an object, unless `is_same(old, new)`. Unlike a check with
    /// [`get`](Cache::get), this leaves an unchanged object [packed](Self::with_packing). The check
    /// and the write are not atomic.
    pub fn put_unless(&self, key: K, object: T, is_same: impl FnOnce(&T, &T) -> bool) {
        if !self.holds(&key, &object, is_same) {
            self.put(key, object);
        }
    }

    /// Acts like [`put_unless`](Self::put_unless) for an object that was decoded from `source`. A
    /// cache that packs keeps those bytes, and never has to encode the object.
    ///
    /// # Assumptions
    /// The `decode` of [`with_packing`](Self::with_packing) returns `object` for `source`. That is
    /// not checked: later readers get its result, and panic if it has none.
    pub fn put_decoded_unless(
        &self,
        key: K,
        object: T,
        source: &[u8],
        is_same: impl FnOnce(&T, &T) -> bool,
    ) {
        if self.holds(&key, &object, is_same) {
            return;
        }
        let mut object: Object = Arc::new(object);
        if let Some(codec) = self.untyped.codec_in_use() {
            object = Arc::new(Packed::with_source(object, source, codec));
        }
        self.untyped.change(key, Some(object));
    }

    /// Returns whether the object of `key` is the same as `new`. Any other is about to be replaced,
    /// and stays decoded for the indexes and subscribers.
    fn holds(&self, key: &K, new: &T, is_same: impl FnOnce(&T, &T) -> bool) -> bool {
        let Some(stored) = self.untyped.peek(key) else {
            return false;
        };
        let old = peeked(&stored);
        if is_same(old.downcast_ref().expect(WRONG_TYPE), new) {
            return true;
        }
        keep_decoded(&stored, old);
        false
    }

    /// Inserts or replaces an object that is already in an `Arc`.
    pub fn put_arc(&self, key: K, object: Arc<T>) {
        self.untyped.change(key, Some(object));
    }

    /// Removes the object with `key`, if any.
    pub fn remove(&self, key: &K) {
        self.untyped.change(key.clone(), None);
    }

    /// Removes all objects not in `keys`. Call it after a relist to drop deleted objects.
    pub fn retain(&self, keys: &BTreeSet<K>) {
        self.untyped.retain(keys);
    }

    /// Marks the initial sync as complete.
    pub fn set_synced(&self) {
        self.untyped.set_synced();
    }

    /// Records that all changes up to `version` have been applied.
    pub fn advance(&self, version: u64) {
        self.untyped.advance(version);
    }

    /// Sets the version back to `version`, for a source that has lost its latest changes. Releases
    /// all waiters in [`Cache::observed`], because their writes may have been lost.
    pub fn rewind(&self, version: u64) {
        self.untyped.rewind(version);
    }

    /// Streams the current keys, then `None` to mark the initial sync, then each changed key.
    pub(crate) fn changed_keys(&self) -> impl Stream<Item = Option<K>> + Send + use<K, T> {
        self.untyped
            .subscription(None, false)
            .map(|change| match change {
                Notification::Changed(key, ..) => Some(K::clone(&key)),
                Notification::Synced => None,
            })
    }
}

impl<K: Key, T: Send + Sync + 'static> Cache<K, T> for MemoryCache<K, T> {
    fn get(&self, key: &K) -> Option<Arc<T>> {
        self.untyped.get(key).map(typed)
    }

    fn list(&self) -> Vec<Arc<T>> {
        all_typed(self.untyped.list())
    }

    fn by_index(&self, index: &str, value: &str) -> Vec<Arc<T>> {
        all_typed(self.untyped.by_index(index, value))
    }

    fn count(&self, index: &str, value: &str) -> usize {
        self.untyped.count(index, value)
    }

    fn subscribe(&self) -> BoxStream<'static, Delta<T>> {
        self.untyped.subscription(None, false).map(delta).boxed()
    }

    fn subscribe_index(&self, index: &'static str, value: &str) -> BoxStream<'static, Delta<T>> {
        self.untyped
            .subscription(Some((index, value)), false)
            .map(delta)
            .boxed()
    }

    fn subscribe_when(
        &self,
        index: Option<(&'static str, &str)>,
        matters: Arc<dyn Fn(&T, &T) -> bool + Send + Sync>,
    ) -> BoxStream<'static, Delta<T>> {
        let passes = move |notification: &Notification<K>| match notification {
            Notification::Changed(_, change) => any_step(change, &*matters),
            Notification::Synced => true,
        };
        let notifications = self.untyped.subscription(index, true);
        let wanted = notifications.filter(move |notification| ready(passes(notification)));
        wanted.map(delta).boxed()
    }

    fn ready(&self) -> BoxFuture<'static, ()> {
        self.observed(0)
    }

    fn observed(&self, version: u64) -> BoxFuture<'static, ()> {
        self.untyped.observed(version)
    }
}

fn typed<T: Send + Sync + 'static>(object: Object) -> Arc<T> {
    let unpack = |packed: Object| unpacked(&packed).clone().downcast();
    object.downcast().or_else(unpack).expect(WRONG_TYPE)
}

fn as_typed<T: 'static>(object: &Object) -> &T {
    let unpack = || unpacked(object).downcast_ref();
    object.downcast_ref().or_else(unpack).expect(WRONG_TYPE)
}

fn all_typed<T: Send + Sync + 'static>(objects: Vec<Object>) -> Vec<Arc<T>> {
    objects.into_iter().map(typed).collect()
}

/// Returns whether any of the merged updates `matters`, or the object was absent on the way.
fn any_step<T: 'static>(change: &Merged, matters: &dyn Fn(&T, &T) -> bool) -> bool {
    let states = once(&change.old).chain(&change.steps).chain([&change.new]);
    let states = states.map(|state| state.as_ref().map(as_typed::<T>));
    states.clone().zip(states.skip(1)).any(|step| match step {
        (Some(old), Some(new)) => matters(old, new),
        _ => true,
    })
}

fn delta<K, T: Send + Sync + 'static>(notification: Notification<K>) -> Delta<T> {
    let Notification::Changed(_, Merged { old, new, .. }) = notification else {
        return Delta::Synced;
    };
    match (old.map(typed), new.map(typed)) {
        (old, Some(new)) => Delta::Upsert { old, new },
        (old, None) => Delta::Delete(old.expect("a change should have an object")),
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
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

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
        assert!(
            matches!(next(&mut s), Some(Delta::Upsert { old: Some(o), new }) if *o == 10 && *new == 12)
        );
        assert!(next(&mut s).is_none());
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

    #[test]
    fn lazy_index_is_built_at_its_first_use_and_then_follows_changes() {
        let calls = Arc::new(AtomicUsize::new(0));
        let counted = calls.clone();
        let cache = MemoryCache::<u8, u32>::synced().with_lazy_index("digits", move |n| {
            counted.fetch_add(1, Relaxed);
            n.to_string().chars().map(String::from).collect()
        });
        let with = |digit| Vec::from_iter(cache.by_index("digits", digit).iter().map(|n| **n));

        cache.put(2, 11);
        cache.put(1, 12);
        assert_eq!(calls.load(Relaxed), 0);
        assert_eq!(with("1"), [12, 11]);

        cache.put(1, 21);
        assert_eq!(with("2"), [21]);

        cache.put(2, 23);
        cache.remove(&1);
        assert_eq!(with("2"), [23]);
        assert_eq!(cache.count("digits", "1"), 0);
        assert_eq!(cache.count("digits", "3"), 1);
    }

    #[test]
    fn filtered_subscriber_gets_a_change_that_was_undone_before_it_looked() {
        let cache = MemoryCache::<u8, u32>::synced();
        cache.put(1, 10);
        let mut deltas = cache.subscribe_when(None, Arc::new(|old, new| old % 2 != new % 2));
        assert!(matches!(next(&mut deltas), Some(Delta::Upsert { .. })));
        assert!(matches!(next(&mut deltas), Some(Delta::Synced)));
        let mut wakes = |states: &[u32]| {
            states.iter().for_each(|state| cache.put(1, *state));
            next(&mut deltas).is_some()
        };

        assert!(!wakes(&[12, 14, 16]));
        assert!(wakes(&[17, 18]));
        assert!(wakes(&[2, 2, 2, 2, 2, 2, 2, 2, 3, 2]));
        assert!(!wakes(&[4]));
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
