//! Event sources that enqueue keys for a control loop.

use crate::{Cache, Delta, Key, MemoryCache};
use futures::{
    Stream, StreamExt,
    future::ready,
    stream::{self, BoxStream},
};
use std::{collections::BTreeSet, fmt::Debug};

pub(crate) enum Trigger<K> {
    Keys(Vec<K>),
    Synced,
}

/// The event sources of a control loop. Reconciling starts once all its caches have synced.
pub struct Sources<K> {
    pub(crate) streams: Vec<BoxStream<'static, Trigger<K>>>,
    pub(crate) unsynced: usize,
}

impl<K> Debug for Sources<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Sources({})", self.streams.len())
    }
}

impl<K: Key> Sources<K> {
    pub(crate) fn new() -> Self {
        Self {
            streams: vec![],
            unsynced: 0,
        }
    }

    /// Enqueues the keys that `map` returns for each changed object.
    ///
    /// Both the old and the new state are mapped, so an owner that lost a child is enqueued too.
    pub fn watch<C, Id, T>(
        &mut self,
        cache: &C,
        map: impl Fn(&T) -> Vec<K> + Send + Sync + 'static,
    ) -> &mut Self
    where
        C: Cache<Id, T> + ?Sized,
        Id: Key,
        T: Send + Sync + 'static,
    {
        self.deltas(cache.subscribe(), map)
    }

    /// Enqueues keys like [`watch`](Self::watch), from a given subscription such as
    /// [`Cache::subscribe_index`].
    pub fn deltas<T: Send + Sync + 'static>(
        &mut self,
        deltas: BoxStream<'static, Delta<T>>,
        map: impl Fn(&T) -> Vec<K> + Send + Sync + 'static,
    ) -> &mut Self {
        self.deltas_boxed(deltas, Box::new(map))
    }

    /// Compiled once for a type of object, not for each closure.
    fn deltas_boxed<T: Send + Sync + 'static>(
        &mut self,
        deltas: BoxStream<'static, Delta<T>>,
        map: Box<dyn Fn(&T) -> Vec<K> + Send + Sync>,
    ) -> &mut Self {
        self.unsynced += 1;
        let triggers = deltas.map(move |delta| match delta {
            Delta::Synced => Trigger::Synced,
            Delta::Delete(old) => Trigger::Keys(map(&old)),
            Delta::Upsert { old, new } => {
                let mut keys = old.as_deref().map(&map).unwrap_or_default();
                let now = map(&new);
                if now != keys {
                    let mut seen = BTreeSet::from_iter(keys.iter().cloned());
                    keys.extend(now.into_iter().filter(|key| seen.insert(key.clone())));
                }
                Trigger::Keys(keys)
            }
        });
        // Most changes concern few of the loops that watch them.
        let is_idle = |trigger: &Trigger<K>| matches!(trigger, Trigger::Keys(k) if k.is_empty());
        let triggers = triggers.filter(move |trigger| ready(!is_idle(trigger)));
        self.streams.push(triggers.boxed());
        self
    }

    /// Enqueues the keys of any stream, such as a timer or another store's watch. It does not delay
    /// the start of the loop.
    pub fn stream(&mut self, keys: impl Stream<Item = Vec<K>> + Send + 'static) -> &mut Self {
        self.streams.push(keys.map(Trigger::Keys).boxed());
        self
    }

    /// Enqueues `key` once at startup, for loops with a single key.
    pub fn once(&mut self, key: K) -> &mut Self {
        self.stream(stream::iter([vec![key]]))
    }
}

impl<K: Key> Sources<K> {
    /// Enqueues the key of each changed object in a [`MemoryCache`].
    pub fn keys<T: Send + Sync + 'static>(&mut self, cache: &MemoryCache<K, T>) -> &mut Self {
        self.unsynced += 1;
        self.streams.push(
            cache
                .changed_keys()
                .map(|key| match key {
                    Some(key) => Trigger::Keys(vec![key]),
                    None => Trigger::Synced,
                })
                .boxed(),
        );
        self
    }
}
