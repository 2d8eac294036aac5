//! The collector's view of a cache: the metadata of its objects, whatever their type.

use futures::{
    StreamExt,
    future::{self, BoxFuture},
    stream::BoxStream,
};
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, ReplicaSet},
        batch::v1::Job,
        core::v1::{Endpoints, Node, Service},
        discovery::v1::EndpointSlice,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{Resource, discovery::ApiResource};
use luthier_core::Delta;
use luthier_kube::{Informers, ObjectKey, Objects, TrimmedPod, key_of};
use std::{fmt::Debug, sync::Arc};

/// An object of any kind.
pub(super) trait Metadata: Debug + Send + Sync {
    fn metadata(&self) -> &ObjectMeta;
    fn key(&self) -> ObjectKey;
}

/// A cache of any kind. See [`luthier_core::Cache`].
pub(super) trait MetadataCache: Debug + Send + Sync {
    fn get(&self, key: &ObjectKey) -> Option<Arc<dyn Metadata>>;
    fn list(&self) -> Vec<Arc<dyn Metadata>>;
    fn by_index(&self, index: &str, value: &str) -> Vec<Arc<dyn Metadata>>;
    fn count(&self, index: &str, value: &str) -> usize;
    /// Streams creations, deletions, and the updates for which `matters(old, new)` holds. Such an
    /// update is delivered even if it was undone meanwhile, and `old` and `new` then agree.
    fn changes(&self, matters: Matters) -> BoxStream<'static, Change>;
    fn ready(&self) -> BoxFuture<'static, ()>;
}

/// A function that selects updates by the old and the new metadata.
pub(super) type Matters = fn(&ObjectMeta, &ObjectMeta) -> bool;

/// The creation, update or deletion of an object.
pub(super) struct Change {
    pub(super) old: Option<Arc<dyn Metadata>>,
    pub(super) new: Option<Arc<dyn Metadata>>,
}

/// Returns the cache of a kind.
///
/// Other controllers cache these kinds, which have many objects or many writes, as a whole. A watch
/// of their metadata would decode and keep each a second time.
pub(super) fn of(informers: &Informers, resource: &ApiResource) -> Box<dyn MetadataCache> {
    match (&*resource.api_version, &*resource.plural) {
        ("v1", "endpoints") => erase(informers.all::<Endpoints>()),
        ("v1", "nodes") => erase(informers.all::<Node>()),
        ("v1", "pods") => erase(informers.all::<TrimmedPod>()),
        ("v1", "services") => erase(informers.all::<Service>()),
        ("apps/v1", "deployments") => erase(informers.all::<Deployment>()),
        ("apps/v1", "replicasets") => erase(informers.all::<ReplicaSet>()),
        ("batch/v1", "jobs") => erase(informers.all::<Job>()),
        ("discovery.k8s.io/v1", "endpointslices") => erase(informers.all::<EndpointSlice>()),
        _ => erase(informers.metadata(resource)),
    }
}

impl<K: Resource + Debug + Send + Sync> Metadata for K {
    fn metadata(&self) -> &ObjectMeta {
        self.meta()
    }

    fn key(&self) -> ObjectKey {
        key_of(self)
    }
}

#[derive(Debug)]
struct Erased<K>(Objects<K>);

fn erase<K: Metadata + 'static>(objects: Objects<K>) -> Box<dyn MetadataCache> {
    Box::new(Erased(objects))
}

fn as_metadata<K: Metadata + 'static>(object: Arc<K>) -> Arc<dyn Metadata> {
    object
}

impl<K: Metadata + 'static> MetadataCache for Erased<K> {
    fn get(&self, key: &ObjectKey) -> Option<Arc<dyn Metadata>> {
        self.0.get(key).map(as_metadata)
    }

    fn list(&self) -> Vec<Arc<dyn Metadata>> {
        self.0.list().into_iter().map(as_metadata).collect()
    }

    fn by_index(&self, index: &str, value: &str) -> Vec<Arc<dyn Metadata>> {
        let objects = self.0.by_index(index, value);
        objects.into_iter().map(as_metadata).collect()
    }

    fn count(&self, index: &str, value: &str) -> usize {
        self.0.count(index, value)
    }

    fn changes(&self, matters: Matters) -> BoxStream<'static, Change> {
        let matters = Arc::new(move |old: &K, new: &K| matters(old.metadata(), new.metadata()));
        let changes = self.0.subscribe_when(None, matters).filter_map(|delta| {
            future::ready(match delta {
                Delta::Upsert { old, new } => Some(Change {
                    old: old.map(as_metadata),
                    new: Some(as_metadata(new)),
                }),
                Delta::Delete(old) => Some(Change {
                    old: Some(as_metadata(old)),
                    new: None,
                }),
                _ => None,
            })
        });
        changes.boxed()
    }

    fn ready(&self) -> BoxFuture<'static, ()> {
        self.0.ready()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use luthier_core::MemoryCache;
    use serde_json::json;

    #[test]
    fn owner_change_is_delivered_even_if_it_is_undone_and_another_update_is_not() {
        let cache = Arc::new(MemoryCache::<ObjectKey, TrimmedPod>::synced());
        let put = |uid: &str, version: &str| {
            let owner = json!({ "apiVersion": "v1", "kind": "Node", "name": "n", "uid": uid });
            let metadata = json!({ "resourceVersion": version, "ownerReferences": [owner] });
            let pod: TrimmedPod = serde_json::from_value(json!({ "metadata": metadata })).unwrap();
            cache.put(ObjectKey::new("default", "p"), pod);
        };
        let objects = erase::<TrimmedPod>(cache.clone());
        let mut changes = objects.changes(|old, new| old.owner_references != new.owner_references);
        let mut is_delivered = || changes.next().now_or_never().is_some();

        put("a", "1");
        assert!(is_delivered());
        put("a", "2");
        assert!(!is_delivered());
        put("b", "3");
        put("a", "4");
        assert!(is_delivered());
    }
}
