//! The start of a controller whose caches have not all synced.

use crate::{ObjectKey, Objects};
use futures::{
    FutureExt, StreamExt,
    future::ready,
    stream::{self, BoxStream},
};
use luthier_core::Delta;
use luthier_env::lock;
use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering::Relaxed},
};

type HasSynced = Box<dyn Fn(&ObjectKey) -> bool + Send + Sync>;

/// The caches that let the loop start when they had synced only in part.
#[derive(Clone, Default)]
pub(super) struct PartialCaches {
    is_allowed: Arc<AtomicBool>,
    caches: Arc<Mutex<Vec<HasSynced>>>,
}

impl PartialCaches {
    pub(super) fn allow(&self) {
        self.is_allowed.store(true, Relaxed);
    }

    /// Subscribes to `cache`. If that is allowed, it counts as synced also when only its forbidden
    /// part is missing.
    pub(super) fn subscribe<T: Send + Sync + 'static>(
        &self,
        cache: &Objects<T>,
    ) -> BoxStream<'static, Delta<T>> {
        if !self.is_allowed.load(Relaxed) {
            return cache.subscribe();
        }
        let caches = self.caches.clone();
        let in_part = cache.ready_in_part().map(move |has_synced| {
            lock(&caches).push(has_synced);
            Delta::Synced
        });
        synced_once(stream::select(cache.subscribe(), in_part.into_stream()).boxed())
    }

    /// Returns whether each of the caches has synced the namespace of `key`.
    pub(super) fn have_synced(&self, key: &ObjectKey) -> bool {
        lock(&self.caches).iter().all(|has_synced| has_synced(key))
    }
}

/// Subscribes to `cache`, which counts as synced at once.
pub(super) fn without_wait<T: Send + Sync + 'static>(
    cache: &Objects<T>,
) -> BoxStream<'static, Delta<T>> {
    synced_once(
        stream::iter([Delta::Synced])
            .chain(cache.subscribe())
            .boxed(),
    )
}

/// A loop counts each [`Delta::Synced`], so a second one would stand in for another cache's.
fn synced_once<T: Send + Sync + 'static>(
    deltas: BoxStream<'static, Delta<T>>,
) -> BoxStream<'static, Delta<T>> {
    let mut has_synced = false;
    let is_new = move |delta: &Delta<T>| {
        ready(!matches!(delta, Delta::Synced) || !std::mem::replace(&mut has_synced, true))
    };
    deltas.filter(is_new).boxed()
}
