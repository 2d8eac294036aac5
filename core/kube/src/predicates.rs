//! Predicates that select the updates which wake a loop, and the keys of cached objects.

use crate::{ObjectKey, Objects, controller_of, key_of};
use futures::{future::BoxFuture, stream::BoxStream};
use kube::{Resource, ResourceExt};
use luthier_core::{Cache, Delta};
use std::{fmt, ops::Deref, sync::Arc};

/// An extension trait for [`Objects`].
pub trait ObjectsExt<K> {
    /// Returns a view of the cache whose subscribers receive an update only if `predicate(old,
    /// new)` holds. Reads are not filtered.
    ///
    /// ```
    /// use k8s_openapi::api::apps::v1::Deployment;
    /// use luthier_kube::{Objects, ObjectsExt, generation_changed, labels_changed};
    ///
    /// fn without_status_updates(all: &Objects<Deployment>) -> Objects<Deployment> {
    ///     all.when(|old, new| generation_changed(old, new) || labels_changed(old, new))
    /// }
    /// ```
    ///
    /// # Guarantees
    /// No predicate hides a creation, a deletion, the reuse of a name, or a change of
    /// `deletionTimestamp` or `finalizers`, so a finalizer works with every predicate.
    ///
    /// # Caveats
    /// Several updates may arrive as one, which passes if any of them does, or if they are more
    /// than five. Chained calls require all their predicates to hold.
    fn when(&self, predicate: impl Fn(&K, &K) -> bool + Send + Sync + 'static) -> Objects<K>;

    /// Returns the keys of all objects.
    fn keys(&self) -> Vec<ObjectKey>;

    /// Returns the keys of the objects that `index` maps to `value`. Use it to find the objects
    /// that refer to a changed one.
    fn keys_by_index(&self, index: &str, value: &str) -> Vec<ObjectKey>;

    /// Returns the objects whose controller is `owner`, sorted by key. It reads an index, so its
    /// cost does not grow with the cache. An owner without a UID has none.
    ///
    /// ```
    /// use k8s_openapi::api::{apps::v1::ReplicaSet, core::v1::Pod};
    /// use luthier_kube::{Objects, ObjectsExt};
    ///
    /// fn replicas(pods: &Objects<Pod>, set: &ReplicaSet) -> usize {
    ///     pods.controlled_by(set).len()
    /// }
    /// ```
    fn controlled_by(&self, owner: &impl Resource) -> Vec<Arc<K>>
    where
        Self: Deref<Target = dyn Cache<ObjectKey, K>>,
        K: Resource + 'static,
    {
        let uid = owner.meta().uid.as_deref();
        uid.map_or_else(Vec::new, |uid| controlled_by_uid(&**self, uid))
    }
}

/// Returns the objects whose controller has `uid`, sorted by key.
pub(crate) fn controlled_by_uid<K: Resource>(
    objects: &dyn Cache<ObjectKey, K>,
    uid: &str,
) -> Vec<Arc<K>> {
    let mut children = objects.by_index("owner", uid);
    children.retain(|child| controller_of(&**child).is_some_and(|it| it.uid == uid));
    children
}

impl<K: Resource + Send + Sync + 'static> ObjectsExt<K> for Objects<K> {
    fn when(&self, predicate: impl Fn(&K, &K) -> bool + Send + Sync + 'static) -> Objects<K> {
        Arc::new(Filtered {
            objects: self.clone(),
            predicate: Arc::new(predicate),
        })
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.list().iter().map(|o| key_of(&**o)).collect()
    }

    fn keys_by_index(&self, index: &str, value: &str) -> Vec<ObjectKey> {
        let objects = self.by_index(index, value);
        objects.iter().map(|o| key_of(&**o)).collect()
    }
}

/// Returns whether `metadata.generation` differs, as it does after a change of the spec but not of
/// the status. For a kind without generations, such as ConfigMap, it is always true.
pub fn generation_changed<K: Resource>(old: &K, new: &K) -> bool {
    new.meta().generation.is_none() || old.meta().generation != new.meta().generation
}

/// Returns whether the labels differ.
pub fn labels_changed<K: Resource>(old: &K, new: &K) -> bool {
    old.labels() != new.labels()
}

/// Returns whether the annotations differ.
pub fn annotations_changed<K: Resource>(old: &K, new: &K) -> bool {
    old.annotations() != new.annotations()
}

fn lifecycle_changed<K: Resource>(old: &K, new: &K) -> bool {
    old.meta().uid != new.meta().uid
        || old.meta().deletion_timestamp != new.meta().deletion_timestamp
        || old.finalizers() != new.finalizers()
}

struct Filtered<K> {
    objects: Objects<K>,
    predicate: Arc<dyn Fn(&K, &K) -> bool + Send + Sync>,
}

impl<K> fmt::Debug for Filtered<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Filtered").field(&self.objects).finish()
    }
}

impl<K: Resource + Send + Sync + 'static> Cache<ObjectKey, K> for Filtered<K> {
    fn get(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.objects.get(key)
    }

    fn list(&self) -> Vec<Arc<K>> {
        self.objects.list()
    }

    fn by_index(&self, index: &str, value: &str) -> Vec<Arc<K>> {
        self.objects.by_index(index, value)
    }

    fn count(&self, index: &str, value: &str) -> usize {
        self.objects.count(index, value)
    }

    fn subscribe(&self) -> BoxStream<'static, Delta<K>> {
        self.subscribe_when(None, Arc::new(|_, _| true))
    }

    fn subscribe_index(&self, index: &'static str, value: &str) -> BoxStream<'static, Delta<K>> {
        self.subscribe_when(Some((index, value)), Arc::new(|_, _| true))
    }

    fn subscribe_when(
        &self,
        index: Option<(&'static str, &str)>,
        matters: Arc<dyn Fn(&K, &K) -> bool + Send + Sync>,
    ) -> BoxStream<'static, Delta<K>> {
        let predicate = self.predicate.clone();
        let both = move |old: &K, new: &K| {
            (lifecycle_changed(old, new) || predicate(old, new)) && matters(old, new)
        };
        self.objects.subscribe_when(index, Arc::new(both))
    }

    fn ready(&self) -> BoxFuture<'static, ()> {
        self.objects.ready()
    }

    fn ready_in_part(&self) -> BoxFuture<'static, Box<dyn Fn(&ObjectKey) -> bool + Send + Sync>> {
        self.objects.ready_in_part()
    }

    fn observed(&self, version: u64) -> BoxFuture<'static, ()> {
        self.objects.observed(version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, StreamExt};
    use k8s_openapi::api::core::v1::ConfigMap;
    use luthier_core::MemoryCache;
    use serde_json::{Value, json};

    fn object(changes: &Value) -> ConfigMap {
        let mut metadata = json!({ "name": "a", "uid": "1", "generation": 1 });
        for (field, value) in changes.as_object().unwrap() {
            metadata[field] = value.clone();
        }
        serde_json::from_value(json!({ "metadata": metadata })).unwrap()
    }

    fn wakes(predicate: fn(&ConfigMap, &ConfigMap) -> bool, changes: Option<&Value>) -> bool {
        let cache = Arc::new(MemoryCache::synced());
        let key = ObjectKey::new("", "a");
        let mut deltas = (cache.clone() as Objects<_>).when(predicate).subscribe();
        let mut next = || deltas.next().now_or_never().flatten();
        assert!(matches!(next(), Some(Delta::Synced)));
        cache.put(key.clone(), object(&json!({})));
        assert!(matches!(next(), Some(Delta::Upsert { old: None, .. })));
        match changes {
            Some(changes) => cache.put(key, object(changes)),
            None => cache.remove(&key),
        }
        next().is_some()
    }

    #[test]
    fn each_predicate_passes_only_its_own_change() {
        for (changes, expected) in [
            (json!({ "resourceVersion": "2" }), [false; 3]),
            (json!({ "labels": {}, "annotations": {} }), [false; 3]),
            (json!({ "generation": 2 }), [true, false, false]),
            (json!({ "labels": { "a": "" } }), [false, true, false]),
            (json!({ "annotations": { "a": "" } }), [false, false, true]),
        ] {
            let predicates = [generation_changed, labels_changed, annotations_changed];
            let woken = predicates.map(|predicate| wakes(predicate, Some(&changes)));
            assert_eq!(woken, expected, "{changes}");
        }
    }

    #[test]
    fn kind_without_generations_passes_generation_changed() {
        let map = ConfigMap::default();
        assert!(generation_changed(&map, &map));
    }

    #[test]
    fn no_predicate_hides_a_step_of_the_lifecycle() {
        assert!(wakes(|_, _| false, None));
        for changes in [
            json!({ "uid": "2" }),
            json!({ "deletionTimestamp": "2026-01-01T00:00:00Z" }),
            json!({ "finalizers": ["a.b/c"] }),
        ] {
            assert!(wakes(|_, _| false, Some(&changes)), "{changes}");
        }
    }
}
