//! Shared informers: caches that a watch keeps up to date.

use crate::{
    ObjectKey,
    collection::Collection,
    controller_of,
    reflector::Reflector,
    sink::{Sink, Writer},
};
use futures::{StreamExt, future::BoxFuture, stream::BoxStream};
use k8s_openapi::api::core::v1::Pod;
use kube::{Client, Resource, core::PartialObjectMeta, discovery::ApiResource};
use luthier_core::{Cache, Delta, MemoryCache};
use luthier_env::{Env, Impact, Task};
use serde::de::DeserializeOwned;
use std::{
    any::Any,
    collections::BTreeMap,
    fmt::Debug,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

/// Timeout for [`Cache::observed`] after the server's version has gone backwards, because the
/// awaited write may have been lost.
const LOST_WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// A cache of all objects of a kind, or of those that match selectors.
///
/// The indexes are:
/// - `namespace`: the object's namespace.
/// - `owner`: the UID of each owner reference.
/// - `orphan`: the namespace, for objects without a controller.
/// - `node`: `spec.nodeName`, for Pods only.
///
/// [`Cache::observed`] takes a `resourceVersion`, such as that of an object just written.
pub type Objects<K> = Arc<dyn Cache<ObjectKey, K>>;

/// A shared informer factory, with one cache and watch per kind and set of selectors.
///
/// Clones share the caches. A watch ends when all clones, all its [`Objects`] and all subscriptions
/// are dropped.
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
    started: Mutex<BTreeMap<String, Informer>>,
}

struct Informer {
    /// An `Arc<InformerCache<K>>`.
    cache: Box<dyn Any + Send + Sync>,
    watch: Arc<Watch>,
}

/// The task that fills a cache. It is aborted when this value is dropped.
#[derive(Debug)]
struct Watch {
    task: Task<()>,
    optional: Arc<AtomicBool>,
    /// Non-zero while the server is behind a version that it had previously reached.
    lost_version: Arc<AtomicU64>,
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A cache that keeps its watch running.
#[derive(Debug)]
struct InformerCache<K> {
    env: Env,
    objects: Arc<MemoryCache<ObjectKey, K>>,
    watch: Arc<Watch>,
}

impl<K: CachedResource> InformerCache<K> {
    fn keep_watching(&self, deltas: BoxStream<'static, Delta<K>>) -> BoxStream<'static, Delta<K>> {
        let watch = self.watch.clone();
        deltas
            .inspect(move |_| {
                let _running = &watch;
            })
            .boxed()
    }
}

impl<K: CachedResource> Cache<ObjectKey, K> for InformerCache<K> {
    fn get(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.objects.get(key)
    }

    fn list(&self) -> Vec<Arc<K>> {
        self.objects.list()
    }

    fn by_index(&self, index: &str, value: &str) -> Vec<Arc<K>> {
        self.objects.by_index(index, value)
    }

    fn subscribe(&self) -> BoxStream<'static, Delta<K>> {
        self.keep_watching(self.objects.subscribe())
    }

    fn subscribe_index(&self, index: &'static str, value: &str) -> BoxStream<'static, Delta<K>> {
        self.keep_watching(self.objects.subscribe_index(index, value))
    }

    fn ready(&self) -> BoxFuture<'static, ()> {
        self.observed(0)
    }

    fn observed(&self, version: u64) -> BoxFuture<'static, ()> {
        let (observed, watch) = (self.objects.observed(version), self.watch.clone());
        let env = self.env.clone();
        Box::pin(async move {
            if watch.lost_version.load(Relaxed) == 0 {
                return observed.await;
            }
            let _ = env.timeout(LOST_WRITE_TIMEOUT, observed).await;
        })
    }
}

/// The bounds that a resource type must meet to be cached by an informer.
pub trait CachedResource:
    Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static
{
}
impl<K: Resource + Clone + DeserializeOwned + Debug + Send + Sync + 'static> CachedResource for K {}

impl Informers {
    /// Creates a factory. Each watch starts when its cache is first requested.
    pub fn new(env: Env, client: Client) -> Self {
        Self(Arc::new(Inner {
            env,
            client,
            started: Mutex::default(),
        }))
    }

    /// Returns the client used for lists and watches.
    pub fn client(&self) -> &Client {
        &self.0.client
    }

    /// Returns the cache of all objects of a kind, in all namespaces.
    pub fn all<K: CachedResource<DynamicType = ()>>(&self) -> Objects<K> {
        self.selected("", "")
    }

    /// Returns the cache of a kind that the server may not serve. While it is not served, the cache
    /// is empty and counts as synced.
    pub fn optional<K: CachedResource<DynamicType = ()>>(&self) -> Objects<K> {
        let objects = self.all();
        let started = self.started();
        started[&name_of::<K>("", "")]
            .watch
            .optional
            .store(true, Relaxed);
        objects
    }

    /// Returns the objects of a kind in one namespace. A Role there is enough to read them.
    ///
    /// For more selectors, pass `metadata.namespace=NAME` among the fields of
    /// [`selected`](Self::selected).
    pub fn namespaced<K>(&self, namespace: &str) -> Objects<K>
    where
        K: CachedResource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>,
    {
        self.fields(&format!("metadata.namespace={namespace}"))
    }

    /// Returns the cache of the objects that match a field selector.
    pub fn fields<K: CachedResource<DynamicType = ()>>(&self, fields: &str) -> Objects<K> {
        self.selected(fields, "")
    }

    /// Returns the cache of the objects that match a field and a label selector. An empty selector
    /// matches all objects.
    pub fn selected<K: CachedResource<DynamicType = ()>>(
        &self,
        fields: &str,
        labels: &str,
    ) -> Objects<K> {
        let name = name_of::<K>(fields, labels);
        self.start(name, Collection::of::<K>(&(), fields, labels))
    }

    /// Returns a metadata-only cache of a kind that is known only at run time. Stop its watch with
    /// [`forget`](Self::forget).
    pub fn metadata(&self, resource: &ApiResource) -> Objects<PartialObjectMeta> {
        let name = format!("metadata {}/{}", resource.api_version, resource.plural);
        self.start(name, Collection::of::<PartialObjectMeta>(resource, "", ""))
    }

    /// Stops the watch started by [`metadata`](Self::metadata), for a kind that is no longer
    /// served.
    pub fn forget(&self, resource: &ApiResource) {
        let name = format!("metadata {}/{}", resource.api_version, resource.plural);
        if let Some(started) = self.started().remove(&name) {
            started.watch.task.abort();
        }
    }

    fn started(&self) -> MutexGuard<'_, BTreeMap<String, Informer>> {
        let started = self.0.started.lock();
        started.unwrap_or_else(PoisonError::into_inner)
    }

    fn start<K: CachedResource>(&self, name: String, collection: Collection) -> Objects<K> {
        let mut started = self.started();
        if let Some(existing) = started.get(&name) {
            let cache = existing
                .cache
                .downcast_ref::<Arc<InformerCache<K>>>()
                .expect("the informer name should determine its type");
            return cache.clone();
        }
        let objects = Arc::new(indexed::<K>());
        let watch = self.spawn(&name, collection, objects.clone());
        let cache = Arc::new(InformerCache {
            env: self.0.env.clone(),
            objects,
            watch: watch.clone(),
        });
        let erased = Box::new(cache.clone());
        started.insert(
            name,
            Informer {
                cache: erased,
                watch,
            },
        );
        cache
    }

    fn spawn(&self, name: &str, collection: Collection, sink: Arc<dyn Sink>) -> Arc<Watch> {
        let env = &self.0.env;
        let (optional, lost_version) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let subject = name.trim_end_matches(['?', '&']);
        // Metadata is watched for every served kind, and one faulty CRD can break its own watch, so
        // the check is advisory.
        let check = match collection.metadata_only {
            true => env.check("metadata-watch", subject, Impact::Advisory),
            false => env.check("watch", format!("watch {subject}"), Impact::Unhealthy),
        };
        let reflector = Reflector {
            env: env.clone(),
            client: self.0.client.clone(),
            collection,
            cache: Writer::new(env, subject, sink, lost_version.clone()),
            optional: optional.clone(),
            name: name.to_owned(),
            check,
        };
        Arc::new(Watch {
            task: reflector.spawn(),
            optional,
            lost_version,
        })
    }
}

fn name_of<K: CachedResource<DynamicType = ()>>(fields: &str, labels: &str) -> String {
    format!("{}?{fields}&{labels}", K::url_path(&(), None))
}

fn indexed<K: CachedResource>() -> MemoryCache<ObjectKey, K> {
    let cache = MemoryCache::new()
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
