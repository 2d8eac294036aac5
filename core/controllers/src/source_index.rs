//! An index that one controller keeps over a shared cache.

use futures::{StreamExt, stream::BoxStream};
use kube::Resource;
use luthier_core::Delta;
use luthier_env::lock;
use luthier_kube::{ObjectKey, Objects, key_of};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex},
};

type Keys = BTreeMap<String, BTreeSet<ObjectKey>>;

/// An index that is filled by a source of the loop that reads it.
///
/// It lags behind the cache by the events that the loop has yet to receive. The source must
/// therefore enqueue the keys whose reconcile could have missed an object.
#[derive(Clone)]
pub(crate) struct SourceIndex<K> {
    objects: Objects<K>,
    values: Arc<dyn Fn(&K) -> Vec<String> + Send + Sync>,
    keys: Arc<Mutex<Keys>>,
}

impl<K> fmt::Debug for SourceIndex<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SourceIndex").field(&self.objects).finish()
    }
}

impl<K: Resource + Send + Sync + 'static> SourceIndex<K> {
    pub(crate) fn new(
        objects: Objects<K>,
        values: impl Fn(&K) -> Vec<String> + Send + Sync + 'static,
    ) -> Self {
        Self {
            objects,
            values: Arc::new(values),
            keys: Arc::default(),
        }
    }

    /// Returns the changes of the cache, and applies each to the index. Call it once, for
    /// [`Sources::deltas`](luthier_core::Sources::deltas).
    pub(crate) fn subscribe(&self) -> BoxStream<'static, Delta<K>> {
        let keys = self.keys.clone();
        let values = self.values.clone();
        let apply = move |delta: &Delta<K>| match delta {
            Delta::Upsert { old, new } => {
                let before = old.as_deref().map(&*values).unwrap_or_default();
                let after = values(new);
                if before != after {
                    replace(&mut lock(&keys), &key_of(&**new), before, after);
                }
            }
            Delta::Delete(old) => replace(&mut lock(&keys), &key_of(&**old), values(old), vec![]),
            _ => {}
        };
        self.objects.subscribe().inspect(apply).boxed()
    }

    /// Returns the current state of the objects that had `value` in their last event, sorted by
    /// key.
    pub(crate) fn get(&self, value: &str) -> Vec<Arc<K>> {
        let keys = lock(&self.keys);
        let indexed = keys.get(value).into_iter().flatten();
        indexed.filter_map(|key| self.objects.get(key)).collect()
    }

    /// Returns the number of objects that had `value` in their last event, and reads none of them.
    pub(crate) fn count(&self, value: &str) -> usize {
        lock(&self.keys).get(value).map_or(0, BTreeSet::len)
    }

    /// Returns all values that an object has, sorted.
    pub(crate) fn values(&self) -> Vec<String> {
        lock(&self.keys).keys().cloned().collect()
    }
}

fn replace(keys: &mut Keys, key: &ObjectKey, before: Vec<String>, after: Vec<String>) {
    for value in before {
        if let Some(indexed) = keys.get_mut(&value) {
            indexed.remove(key);
            if indexed.is_empty() {
                keys.remove(&value);
            }
        }
    }

    for value in after {
        keys.entry(value).or_default().insert(key.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_status::{node, test_pods::pod};
    use futures::FutureExt;
    use luthier_core::MemoryCache;
    use luthier_kube::TrimmedPod;

    #[test]
    fn index_follows_the_events_of_its_subscription() {
        let cache = Arc::new(MemoryCache::<ObjectKey, TrimmedPod>::synced());
        let index = SourceIndex::new(cache.clone(), |p: &TrimmedPod| {
            Vec::from_iter(node(p).map(String::from))
        });
        let mut events = index.subscribe();
        let mut receive = || while events.next().now_or_never().is_some() {};
        let put = |pod: TrimmedPod| cache.put(key_of(&pod), pod);

        put(pod("a", "n1", None));
        put(pod("b", "n1", None));
        receive();
        assert_eq!(index.get("n1").len(), 2);
        assert_eq!(index.count("n1"), 2);

        put(pod("a", "n2", None));
        cache.remove(&ObjectKey::new("default", "b"));
        receive();
        assert_eq!(index.values(), ["n2"]);
    }
}
