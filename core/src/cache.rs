use crate::Key;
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
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    task::{Context, Poll},
};
use tokio::sync::oneshot;

/// A change of a cache as a subscriber sees it. Several changes of one key that were not yet taken are one.
#[derive(Debug)]
#[non_exhaustive]
pub enum Delta<T> {
    /// It came into being, or changed from `old`.
    Upsert {
        /// What this subscriber saw before, if anything.
        old: Option<Arc<T>>,
        /// What is there now.
        new: Arc<T>,
    },
    /// It is gone.
    Delete(Arc<T>),
    /// Everything that was there at the beginning has been told.
    Synced,
}

/// Shared objects that loops read: one copy a process, held as `Arc<dyn Cache<K, T>>`.
pub trait Cache<K, T>: Debug + Send + Sync {
    /// One object.
    fn get(&self, key: &K) -> Option<Arc<T>>;
    /// All objects, in the order of their keys.
    fn list(&self) -> Vec<Arc<T>>;
    /// Those that an index files under `value`, in the order of their keys; none if there is no such index.
    fn by_index(&self, index: &str, value: &str) -> Vec<Arc<T>>;
    /// What is there, then [`Delta::Synced`], then each change. Slow subscribers hold up nobody and miss no key.
    fn subscribe(&self) -> BoxStream<'static, Delta<T>>;
    /// The same for the objects that an index files under `value`. One that leaves the index is told as deleted.
    fn subscribe_index(&self, index: &'static str, value: &str) -> BoxStream<'static, Delta<T>>;
    /// Waits until the first complete picture is there.
    fn ready(&self) -> BoxFuture<'static, ()>;
    /// Waits until the cache has seen `version`: what one has written oneself is then in it.
    fn observed(&self, version: u64) -> BoxFuture<'static, ()>;
}

type Indexer<T> = Arc<dyn Fn(&T) -> Vec<String> + Send + Sync>;

/// The cache that one fills by hand, or that an informer fills.
pub struct Shared<K, T> {
    state: Arc<Mutex<State<K, T>>>,
}

struct State<K, T> {
    objects: BTreeMap<K, Arc<T>>,
    indexes: BTreeMap<&'static str, (Indexer<T>, BTreeMap<String, BTreeSet<K>>)>,
    everyone: Vec<Weak<Subscriber<K, T>>>,
    some: BTreeMap<(&'static str, String), Vec<Weak<Subscriber<K, T>>>>,
    synced: bool,
    version: u64,
    /// Those who wait for a version. Each is woken once: with thousands of them, waking all at each change would cost more than
    /// the changes.
    waiting: BTreeMap<u64, Vec<oneshot::Sender<()>>>,
}

impl<K, T> Debug for Shared<K, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = lock(&self.state);
        write!(
            f,
            "Shared({} objects, version {})",
            state.objects.len(),
            state.version
        )
    }
}

impl<K: Key, T: Send + Sync + 'static> Default for Shared<K, T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Key, T: Send + Sync + 'static> Shared<K, T> {
    /// An empty cache that is not complete before [`set_synced`](Self::set_synced).
    pub fn new() -> Self {
        let state = State {
            objects: BTreeMap::new(),
            indexes: BTreeMap::new(),
            everyone: vec![],
            some: BTreeMap::new(),
            synced: false,
            version: 0,
            waiting: BTreeMap::new(),
        };
        Self {
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// An empty cache that is complete from the beginning.
    pub fn synced() -> Self {
        let cache = Self::new();
        cache.set_synced();
        cache
    }

    /// Adds an index: the values under which an object is filed.
    pub fn with_index(
        self,
        name: &'static str,
        values: impl Fn(&T) -> Vec<String> + Send + Sync + 'static,
    ) -> Self {
        {
            let mut state = lock(&self.state);
            let mut filed: BTreeMap<String, BTreeSet<K>> = BTreeMap::new();
            for (key, object) in &state.objects {
                for value in values(object) {
                    filed.entry(value).or_default().insert(key.clone());
                }
            }
            state.indexes.insert(name, (Arc::new(values), filed));
        }
        self
    }

    /// Puts an object in place of the one before.
    pub fn put(&self, key: K, object: T) {
        self.put_arc(key, Arc::new(object));
    }

    /// The same for one that is shared already.
    pub fn put_arc(&self, key: K, object: Arc<T>) {
        self.change(key, Some(object));
    }

    /// Removes an object if it is there.
    pub fn remove(&self, key: &K) {
        self.change(key.clone(), None);
    }

    /// Removes what is not in `keys`: after a new complete list, what vanished meanwhile.
    pub fn retain(&self, keys: &BTreeSet<K>) {
        let gone: Vec<K> = lock(&self.state)
            .objects
            .keys()
            .filter(|k| !keys.contains(k))
            .cloned()
            .collect();
        for key in gone {
            self.change(key, None);
        }
    }

    /// Says that everything there is has been put.
    pub fn set_synced(&self) {
        let (woken, waited) = {
            let mut state = lock(&self.state);
            if std::mem::replace(&mut state.synced, true) {
                return;
            }
            (state.subscribers(), state.reached())
        };
        for s in woken {
            s.push(Note::Synced);
        }
        wake(waited);
    }

    /// Says that all changes up to `version` are in.
    pub fn advance(&self, version: u64) {
        let waited = {
            let mut state = lock(&self.state);
            state.version = state.version.max(version);
            state.reached()
        };
        wake(waited);
    }

    /// Sets the version back to `version`, for a source that has lost its latest changes. Everyone
    /// who waits in [`Cache::observed`] is released, because their writes may be among the lost.
    pub fn rewind(&self, version: u64) {
        let waited = {
            let mut state = lock(&self.state);
            state.version = version;
            if !state.synced {
                return;
            }
            std::mem::take(&mut state.waiting)
        };
        wake(waited);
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
        let mut told: Vec<(Arc<Subscriber<K, T>>, Option<Arc<T>>, Option<Arc<T>>)> = vec![];
        state.everyone.retain(|w| {
            w.upgrade()
                .map(|s| told.push((s, old.clone(), new.clone())))
                .is_some()
        });
        let State { indexes, some, .. } = &mut *state;
        for (&name, (values, filed)) in indexes.iter_mut() {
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
                if let Some(keys) = filed.get_mut(value) {
                    keys.remove(&key);
                    if keys.is_empty() {
                        filed.remove(value);
                    }
                }
            }
            for value in after.difference(&before) {
                filed.entry(value.clone()).or_default().insert(key.clone());
            }
            if some.is_empty() {
                continue;
            }
            for value in before.union(&after) {
                let place = (name, value.clone());
                let Some(list) = some.get_mut(&place) else {
                    continue;
                };
                let (was, is) = (before.contains(value), after.contains(value));
                list.retain(|w| {
                    let Some(s) = w.upgrade() else { return false };
                    told.push((s, old.clone().filter(|_| was), new.clone().filter(|_| is)));
                    true
                });
                if list.is_empty() {
                    some.remove(&place);
                }
            }
        }
        // Under the lock, so that two changes of a key reach a subscriber in their order.
        for (s, old, new) in told {
            s.push(Note::Changed(key.clone(), old, new));
        }
    }

    /// The keys of what changes, after those that are there; `None` once these have been told.
    pub(crate) fn changed_keys(&self) -> impl Stream<Item = Option<K>> + Send + use<K, T> {
        self.follow(None).map(|(key, _)| key)
    }

    fn follow(&self, only: Option<(&'static str, &str)>) -> Following<K, T> {
        let s = Arc::new(Subscriber {
            pending: Mutex::default(),
            waker: AtomicWaker::new(),
        });
        let mut state = lock(&self.state);
        let place = only.map(|(index, value)| (index, value.to_owned()));
        let there: Vec<(K, Arc<T>)> = match &place {
            None => state
                .objects
                .iter()
                .map(|(k, o)| (k.clone(), o.clone()))
                .collect(),
            Some((index, value)) => state
                .filed(index, value)
                .map(|(k, o)| (k.clone(), o.clone()))
                .collect(),
        };
        for (key, object) in there {
            s.push(Note::Changed(key, None, Some(object)));
        }
        if state.synced {
            s.push(Note::Synced);
        }
        match place {
            None => state.everyone.push(Arc::downgrade(&s)),
            Some(place) => state
                .some
                .entry(place)
                .or_default()
                .push(Arc::downgrade(&s)),
        }
        // The cache is kept alive by its subscribers: a stream that ends would look like a quiet one.
        Following {
            subscriber: s,
            _cache: self.state.clone(),
        }
    }
}

impl<K: Key, T> State<K, T> {
    /// Takes out those whose version is there.
    fn reached(&mut self) -> BTreeMap<u64, Vec<oneshot::Sender<()>>> {
        if !self.synced {
            return BTreeMap::new();
        }
        let later = self.waiting.split_off(&self.version.saturating_add(1));
        std::mem::replace(&mut self.waiting, later)
    }

    fn subscribers(&self) -> Vec<Arc<Subscriber<K, T>>> {
        self.everyone
            .iter()
            .chain(self.some.values().flatten())
            .filter_map(Weak::upgrade)
            .collect()
    }

    fn filed(&self, index: &str, value: &str) -> impl Iterator<Item = (&K, &Arc<T>)> {
        let keys = self
            .indexes
            .get(index)
            .and_then(|(_, filed)| filed.get(value));
        keys.into_iter()
            .flatten()
            .filter_map(|k| self.objects.get_key_value(k))
    }
}

impl<K: Key, T: Send + Sync + 'static> Cache<K, T> for Shared<K, T> {
    fn get(&self, key: &K) -> Option<Arc<T>> {
        lock(&self.state).objects.get(key).cloned()
    }

    fn list(&self) -> Vec<Arc<T>> {
        lock(&self.state).objects.values().cloned().collect()
    }

    fn by_index(&self, index: &str, value: &str) -> Vec<Arc<T>> {
        lock(&self.state)
            .filed(index, value)
            .map(|(_, o)| o.clone())
            .collect()
    }

    fn subscribe(&self) -> BoxStream<'static, Delta<T>> {
        self.follow(None).map(|(_, delta)| delta).boxed()
    }

    fn subscribe_index(&self, index: &'static str, value: &str) -> BoxStream<'static, Delta<T>> {
        self.follow(Some((index, value)))
            .map(|(_, delta)| delta)
            .boxed()
    }

    fn ready(&self) -> BoxFuture<'static, ()> {
        self.observed(0)
    }

    fn observed(&self, version: u64) -> BoxFuture<'static, ()> {
        let state = self.state.clone(); // kept alive, so that an end is not taken for an answer
        Box::pin(async move {
            let reached = {
                let mut state = lock(&state);
                if state.synced && state.version >= version {
                    return;
                }
                let (wake, reached) = oneshot::channel();
                state.waiting.entry(version).or_default().push(wake);
                reached
            };
            let _ = reached.await;
        })
    }
}

fn wake(waiting: BTreeMap<u64, Vec<oneshot::Sender<()>>>) {
    for one in waiting.into_values().flatten() {
        let _ = one.send(()); // it may have given up
    }
}

fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

enum Note<K, T> {
    Changed(K, Option<Arc<T>>, Option<Arc<T>>),
    Synced,
}

struct Subscriber<K, T> {
    pending: Mutex<Pending<K, T>>,
    waker: AtomicWaker,
}

/// At most one entry a key, in the order in which they first changed. `None` stands for Synced.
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
    fn push(&self, note: Note<K, T>) {
        {
            let mut p = lock(&self.pending);
            match note {
                Note::Synced => p.order.push_back(None),
                Note::Changed(key, old, new) => match p.changes.get_mut(&key) {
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
                .expect("what is in order has changed")
            {
                (old, Some(new)) => return Some((Some(key), Delta::Upsert { old, new })),
                (Some(old), None) => return Some((Some(key), Delta::Delete(old))),
                (None, None) => {} // came and went unseen
            }
        }
    }
}

struct Following<K, T> {
    subscriber: Arc<Subscriber<K, T>>,
    _cache: Arc<Mutex<State<K, T>>>,
}

impl<K: Key, T> Stream for Following<K, T> {
    type Item = (Option<K>, Delta<T>);
    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.subscriber.waker.register(cx.waker());
        match self.subscriber.pop() {
            Some(item) => Poll::Ready(Some(item)),
            None => Poll::Pending,
        }
    }
}

/// A cache that is empty for good, for parts that are left out.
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
    fn changes_of_one_key_that_nobody_took_are_one() {
        let c = Shared::<u8, u32>::synced();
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
        assert!(next(&mut s).is_none(), "what came and went was never there");
        c.remove(&1);
        assert!(matches!(next(&mut s), Some(Delta::Delete(o)) if *o == 12));
    }

    #[test]
    fn an_index_follows_its_objects() {
        let c = Shared::<u8, u32>::synced().with_index("parity", |n| vec![(n % 2).to_string()]);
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
        let c = Shared::<u8, u32>::synced();
        let mut seen = c.observed(5);
        assert!((&mut seen).now_or_never().is_none());
        c.advance(4);
        assert!((&mut seen).now_or_never().is_none());
        c.advance(7);
        seen.await;
    }
}
