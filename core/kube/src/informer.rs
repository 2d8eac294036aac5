use crate::{
    ObjectKey, controller_of,
    reflector::{Collection, Reflector},
};
use k8s_openapi::api::core::v1::Pod;
use kube::{Client, Resource, core::PartialObjectMeta, discovery::ApiResource};
use luthier_core::{Cache, Shared};
use luthier_env::{Env, Task};
use serde::de::DeserializeOwned;
use std::{
    any::Any,
    collections::BTreeMap,
    fmt::Debug,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// All objects of a kind, or those that selectors choose.
///
/// Indexes: `namespace`; `owner`, by the uid of each owner reference; `orphan`, by the namespace of what no controller
/// owns; for Pods also `node`, by `spec.nodeName`.
/// [`Cache::observed`] takes a resourceVersion, for instance that of an object one has just written.
pub type Objects<K> = Arc<dyn Cache<ObjectKey, K>>;

/// The caches of a process, filled by one watch a kind and set of selectors. Clones share them; with the last one the watches end.
#[derive(Clone)]
pub struct Informers(Arc<Inner>);

impl Debug for Informers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.started().keys()).finish()
    }
}

struct Inner {
    env: Env,
    client: Client,
    started: Mutex<BTreeMap<String, Started>>,
}

struct Started {
    cache: Box<dyn Any + Send + Sync>,
    optional: Arc<AtomicBool>,
    task: Task<()>,
}

impl Drop for Started {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// What an informer can hold.
pub trait Kept: Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static {}
impl<K: Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static> Kept for K {}

impl Informers {
    /// Nothing is watched before it is asked for.
    pub fn new(env: Env, client: Client) -> Self {
        Self(Arc::new(Inner {
            env,
            client,
            started: Mutex::default(),
        }))
    }

    /// The client that watches.
    pub fn client(&self) -> &Client {
        &self.0.client
    }

    /// Every object of a kind, in all namespaces.
    pub fn all<K: Kept<DynamicType = ()>>(&self) -> Objects<K> {
        self.selected("", "")
    }

    /// Like [`all`](Self::all), for a kind that not every server has: while it is not served, the cache is empty and holds up no loop.
    pub fn optional<K: Kept<DynamicType = ()>>(&self) -> Objects<K> {
        let objects = self.all();
        let started = self.started();
        started[&name_of::<K>("", "")].optional.store(true, Relaxed);
        objects
    }

    /// The objects that a field selector chooses.
    pub fn fields<K: Kept<DynamicType = ()>>(&self, fields: &str) -> Objects<K> {
        self.selected(fields, "")
    }

    /// The objects that a field selector and a label selector choose; an empty one chooses all.
    pub fn selected<K: Kept<DynamicType = ()>>(&self, fields: &str, labels: &str) -> Objects<K> {
        let name = name_of::<K>(fields, labels);
        self.start(name, Collection::of::<K>(&(), fields, labels))
    }

    /// Only the metadata of every object of a kind that is known at run time. These are not kept when the last user drops them.
    pub fn metadata(&self, resource: &ApiResource) -> Objects<PartialObjectMeta> {
        let name = format!("metadata {}/{}", resource.api_version, resource.plural);
        self.start(name, Collection::of::<PartialObjectMeta>(resource, "", ""))
    }

    /// Ends the watch that [`metadata`](Self::metadata) started, for a kind that is no longer served.
    pub fn forget(&self, resource: &ApiResource) {
        let name = format!("metadata {}/{}", resource.api_version, resource.plural);
        self.started().remove(&name);
    }

    fn started(&self) -> MutexGuard<'_, BTreeMap<String, Started>> {
        let started = self.0.started.lock();
        started.unwrap_or_else(PoisonError::into_inner)
    }

    fn start<K: Kept>(&self, name: String, collection: Collection) -> Objects<K> {
        let mut started = self.started();
        if let Some(there) = started.get(&name) {
            let cache = there
                .cache
                .downcast_ref::<Arc<Shared<ObjectKey, K>>>()
                .expect("the name tells the kind");
            return cache.clone();
        }
        let cache = Arc::new(indexed::<K>());
        let optional = Arc::<AtomicBool>::default();
        let task = Reflector {
            env: self.0.env.clone(),
            client: self.0.client.clone(),
            collection,
            cache: cache.clone(),
            optional: optional.clone(),
            name: name.clone(),
        }
        .spawn();
        started.insert(
            name,
            Started {
                cache: Box::new(cache.clone()),
                optional,
                task,
            },
        );
        cache
    }
}

fn name_of<K: Kept<DynamicType = ()>>(fields: &str, labels: &str) -> String {
    format!("{}?{fields}&{labels}", K::url_path(&(), None))
}

fn indexed<K: Kept>() -> Shared<ObjectKey, K> {
    let cache = Shared::new()
        .with_index("namespace", |o: &K| {
            o.meta().namespace.iter().cloned().collect()
        })
        .with_index("owner", |o: &K| {
            o.meta()
                .owner_references
                .iter()
                .flatten()
                .map(|r| r.uid.clone())
                .collect()
        })
        .with_index("orphan", |o: &K| {
            let namespace = o.meta().namespace.iter();
            let orphan = controller_of(o).is_none();
            namespace.filter(|_| orphan).cloned().collect()
        });
    if std::any::TypeId::of::<K>() != std::any::TypeId::of::<Pod>() {
        return cache;
    }
    cache.with_index("node", |o: &K| {
        let pod = (o as &dyn Any).downcast_ref::<Pod>();
        pod.and_then(|p| p.spec.as_ref()?.node_name.clone())
            .into_iter()
            .collect()
    })
}
