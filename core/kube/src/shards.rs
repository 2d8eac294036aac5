//! One cache that is filled by a watch for each of several namespaces.

use crate::{
    ObjectKey,
    sink::{Cached, Sink},
    watch::Watch,
};
use futures::future::{BoxFuture, pending, select_all};
use kube::core::TypeMeta;
use luthier_core::{Cache, MemoryCache};
use luthier_env::lock;
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

/// Returns a sink for each namespace. `whole` is as far as the slowest of them.
pub(crate) fn split(whole: Arc<dyn Sink>, namespaces: Vec<String>) -> Vec<Arc<dyn Sink>> {
    if namespaces.len() == 1 {
        return vec![whole];
    }

    let versions = Arc::new(Mutex::new(vec![None; namespaces.len()]));
    let shard = |(index, namespace)| -> Arc<dyn Sink> {
        Arc::new(Shard {
            whole: whole.clone(),
            namespace,
            index,
            versions: versions.clone(),
            progress: MemoryCache::new(),
        })
    };
    namespaces.into_iter().enumerate().map(shard).collect()
}

/// Implements [`Cache::ready_in_part`] for a cache that `watches` fill.
pub(crate) async fn ready_in_part(
    watches: Arc<[Arc<Watch>]>,
) -> Box<dyn Fn(&ObjectKey) -> bool + Send + Sync> {
    let is_synced = |watch: &Arc<Watch>| watch.sink.is_synced();
    if watches.len() == 1 {
        return pending().await;
    }
    for watch in &*watches {
        luthier_env::select! {
            () = watch.sink.reached(0) => {}
            () = watch.forbidden.cancelled() => {}
        }
    }
    // A role may be granted later, so even a cache that is all forbidden can come to have a part.
    select_all(watches.iter().map(|watch| watch.sink.reached(0))).await;
    if watches.iter().all(is_synced) {
        return pending().await;
    }

    Box::new(move |key| {
        let holds_key = |it: &&Arc<Watch>| it.collection.location.key.namespace == key.namespace;
        watches.iter().find(holds_key).is_some_and(is_synced) || watches.iter().all(is_synced)
    })
}

#[derive(Debug)]
struct Shard {
    whole: Arc<dyn Sink>,
    namespace: String,
    index: usize,
    /// The version of each shard that has synced.
    versions: Arc<Mutex<Vec<Option<u64>>>>,
    /// An empty cache, which holds the callers that wait for a version of this shard.
    progress: MemoryCache<ObjectKey, ()>,
}

impl Shard {
    /// Changes this shard's version, and returns the lowest of all once all have synced.
    fn update(&self, change: impl FnOnce(u64) -> u64) -> Option<u64> {
        let mut versions = lock(&self.versions);
        versions[self.index] = Some(change(versions[self.index].unwrap_or(0)));
        versions.iter().copied().min().flatten()
    }
}

impl Sink for Shard {
    fn put(&self, json: &str, types: &TypeMeta) -> serde_json::Result<(ObjectKey, u64)> {
        self.whole.put(json, types)
    }

    fn object(&self, key: &ObjectKey) -> Option<Arc<dyn Cached>> {
        self.whole.object(key)
    }

    fn keys_in(&self, namespace: &str) -> Vec<ObjectKey> {
        self.whole.keys_in(namespace)
    }

    fn remove(&self, key: &ObjectKey) {
        self.whole.remove(key);
    }

    fn complete(&self, keys: &BTreeSet<ObjectKey>) {
        for key in self.whole.keys_in(&self.namespace) {
            if !keys.contains(&key) {
                self.whole.remove(&key);
            }
        }
        self.set_synced();
    }

    fn set_synced(&self) {
        self.progress.set_synced();
        if self.update(|version| version).is_some() {
            self.whole.set_synced();
        }
    }

    fn is_synced(&self) -> bool {
        self.progress.is_synced()
    }

    fn advance(&self, version: u64) {
        self.progress.advance(version);
        if let Some(lowest) = self.update(|old| old.max(version)) {
            self.whole.advance(lowest);
        }
    }

    fn rewind(&self, version: u64) {
        self.progress.rewind(version);
        if let Some(lowest) = self.update(|_| version) {
            self.whole.rewind(lowest);
        }
    }

    fn reached(&self, version: u64) -> BoxFuture<'static, ()> {
        self.progress.observed(version)
    }
}
