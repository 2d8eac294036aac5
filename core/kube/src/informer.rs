//! Shared informers: caches that a watch keeps up to date.

use crate::{
    ObjectKey,
    collection::Collection,
    indexes::indexed,
    omit::Omitted,
    packing::JsonPacking,
    reflector::Reflector,
    shards,
    sink::{CachedResource, Sink, Writer},
    trimmed_pod::{self, TrimmedPod},
    watch::{Watch, Watches},
};
use futures::{StreamExt, future::BoxFuture, stream::BoxStream};
use k8s_openapi::api::core::v1::Pod;
use kube::{Client, core::PartialObjectMeta, discovery::ApiResource};
use luthier_core::{Cache, Delta, MemoryCache, Packing};
use luthier_env::{Cancel, Env, Impact, lock};
use serde::Serialize;
use std::{
    any::{Any, TypeId},
    collections::BTreeMap,
    fmt::Debug,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

/// Timeout for [`Cache::observed`] after the server's version has gone backwards, because the
/// awaited write may have been lost.
const LOST_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// The start of the names of the informers from [`Informers::metadata`].
const METADATA_PREFIX: &str = "metadata ";

/// A cache of all objects of a kind, or of those that match selectors.
///
/// The indexes are:
/// - `namespace`: the object's namespace.
/// - `owner`: the UID of each owner reference.
/// - `orphan`: the namespace, for objects without a controller.
/// - `luthier/uid`: the object's UID.
/// - `luthier/label`: `NAMESPACE/KEY=VALUE` for each label. [`SelectExt`](crate::SelectExt) matches
///   whole selectors.
/// - For Pods only, `node`: `spec.nodeName`; and `luthier/claim`: `NAMESPACE/NAME` of each
///   PersistentVolumeClaim, generic ephemeral ones included.
/// - Those added with [`InformerBuilder::index`](crate::InformerBuilder::index).
///
/// A built-in index costs nothing before its first use. An unknown index panics in a cache from
/// [`Informers::of`]. In the others it yields no objects, is logged, and fails the health check
/// `unknown-index`.
///
/// [`Cache::observed`] takes a `resourceVersion`, such as that of an object just written.
pub type Objects<K> = Arc<dyn Cache<ObjectKey, K>>;

/// A shared informer factory, with one cache and watch per Rust type and set of selectors.
///
/// Clones share the caches. A watch ends when all clones, all its [`Objects`] and all subscriptions
/// are dropped.
#[derive(Clone)]
pub struct Informers {
    inner: Arc<Inner>,
    client: Client,
    /// The fields that the caches of this handle omit, by Rust type.
    omitted: BTreeMap<TypeId, Arc<Omitted>>,
    /// A `JsonPacking<K>` for each Rust type that the caches of this handle pack.
    packed: BTreeMap<TypeId, Arc<dyn Any + Send + Sync>>,
}

impl Debug for Informers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.started().keys()).finish()
    }
}

struct Inner {
    env: Env,
    client: Client,
    /// The shared informers by name, one for each Rust type and set of omitted fields.
    started: Mutex<BTreeMap<String, Vec<Informer>>>,
    /// All watches, including those of caches that are not shared.
    watches: Watches,
}

struct Informer {
    /// An `InformerCache<K>`.
    cache: Box<dyn Any + Send + Sync>,
    omitted: Arc<Omitted>,
    watches: Arc<[Arc<Watch>]>,
}

/// A cache that keeps its watch running.
#[derive(Clone, Debug)]
pub(crate) struct InformerCache<K> {
    env: Env,
    objects: Arc<MemoryCache<ObjectKey, K>>,
    /// One watch, or one for each namespace.
    watches: Arc<[Arc<Watch>]>,
    /// Whether an unknown index panics.
    pub(crate) is_strict: bool,
}

impl<K: CachedResource> InformerCache<K> {
    pub(crate) fn set_optional(&self) {
        for watch in &*self.watches {
            watch.optional.store(true, Relaxed);
        }
    }

    fn check_index(&self, index: &str) {
        if self.objects.has_index(index) {
            return;
        }
        let subject = &self.watches[0].subject;
        let fault = format!("no index {index:?}; add it with Informers::of and index");
        assert!(!self.is_strict, "the cache of {subject} has {fault}");
        self.watches[0].unknown_index.get_or_init(|| {
            let check = self.env.check("unknown-index", subject, Impact::Unhealthy);
            let check = check.with_grace(Duration::ZERO);
            check.failed(fault);
            check
        });
    }

    fn keep_watching(&self, deltas: BoxStream<'static, Delta<K>>) -> BoxStream<'static, Delta<K>> {
        let watches = self.watches.clone();
        deltas
            .inspect(move |_| {
                let _running = &watches;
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
        self.check_index(index);
        self.objects.by_index(index, value)
    }

    fn count(&self, index: &str, value: &str) -> usize {
        self.check_index(index);
        self.objects.count(index, value)
    }

    fn subscribe(&self) -> BoxStream<'static, Delta<K>> {
        self.keep_watching(self.objects.subscribe())
    }

    fn subscribe_index(&self, index: &'static str, value: &str) -> BoxStream<'static, Delta<K>> {
        self.check_index(index);
        self.keep_watching(self.objects.subscribe_index(index, value))
    }

    fn subscribe_when(
        &self,
        index: Option<(&'static str, &str)>,
        matters: Arc<dyn Fn(&K, &K) -> bool + Send + Sync>,
    ) -> BoxStream<'static, Delta<K>> {
        if let Some((index, _)) = index {
            self.check_index(index);
        }
        self.keep_watching(self.objects.subscribe_when(index, matters))
    }

    fn ready(&self) -> BoxFuture<'static, ()> {
        self.observed(0)
    }

    fn ready_in_part(&self) -> BoxFuture<'static, Box<dyn Fn(&ObjectKey) -> bool + Send + Sync>> {
        Box::pin(shards::ready_in_part(self.watches.clone()))
    }

    fn observed(&self, version: u64) -> BoxFuture<'static, ()> {
        let observed = self.objects.observed(version);
        let watches = self.watches.clone();
        let env = self.env.clone();
        Box::pin(async move {
            if watches.iter().all(|w| w.lost_version.load(Relaxed) == 0) {
                return observed.await;
            }
            let _ = env.timeout(LOST_WRITE_TIMEOUT, observed).await;
        })
    }
}

impl Informers {
    /// Creates a factory. Each watch starts when its cache is first requested.
    pub fn new(env: Env, client: Client) -> Self {
        let inner = Inner {
            env,
            client: client.clone(),
            started: Mutex::default(),
            watches: Watches::default(),
        };
        Self {
            inner: Arc::new(inner),
            client,
            omitted: BTreeMap::from([(TypeId::of::<TrimmedPod>(), trimmed_pod::OMITTED.clone())]),
            packed: BTreeMap::new(),
        }
    }

    /// Sets the result of [`client`](Self::client) for this handle and its clones, so that users
    /// with different permissions can share the caches. Lists and watches keep their client.
    pub fn with_client(self, client: Client) -> Self {
        Self { client, ..self }
    }

    /// Omits fields from the objects of type `K`, in the caches that this handle and its clones
    /// return from now on. The fields are skipped without being decoded, which saves time and
    /// memory. Calls add up.
    ///
    /// A path consists of JSON names, and passes through lists: `spec.containers.env`. A last name
    /// in brackets omits the items of a list that have that field: `spec.volumes[secret]`.
    ///
    /// # Guarantees
    /// Other handles still get whole objects, from a watch of their own, and share the caches of
    /// other types. Handles that omit the same fields share a watch.
    ///
    /// # Caveats
    /// An omitted field looks absent, also to indexes, so `K` must be decodable without it. Write
    /// such an object with a patch or an apply: replacing it would erase the field.
    ///
    /// # Panics
    /// Panics if a path is malformed, or names `metadata` or its `name`, `namespace`, `uid` or
    /// `resourceVersion`.
    #[doc(alias = "transform")]
    #[must_use = "only the returned handle omits the fields"]
    #[track_caller]
    pub fn without_fields<K: CachedResource>(
        mut self,
        paths: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Self {
        let omitted = Arc::make_mut(self.omitted.entry(TypeId::of::<K>()).or_default());
        for path in paths {
            omitted.add(path.as_ref());
        }
        self
    }

    /// Keeps the idle objects of type `K` as JSON, in the large caches that this handle and its
    /// clones start from now on. That takes a fraction of the memory, and readers get the same
    /// values. See [`MemoryCache::with_packing`].
    ///
    /// # Caveats
    /// Reading a packed object decodes it, so a loop that lists the cache periodically undoes the
    /// gain. A shared cache keeps the setting of the handle that started it.
    ///
    /// The JSON is the server's, so the same text must always decode to the same `K`. It includes
    /// the fields that `K` lacks, unless [`without_fields`](Self::without_fields) omits them.
    #[must_use = "only the returned handle packs objects"]
    pub fn with_packing<K>(mut self, packing: Packing) -> Self
    where
        K: CachedResource + Serialize + PartialEq,
    {
        if TypeId::of::<K>() == TypeId::of::<Pod>() {
            // The setting for pods also applies to the built-in loops that get this handle.
            self = self.with_packing::<TrimmedPod>(packing);
        }
        let packing = Arc::new(JsonPacking::<K>::new(packing));
        self.packed.insert(TypeId::of::<K>(), packing);
        self
    }

    /// Returns the client used for lists and watches, or that of [`with_client`](Self::with_client).
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the cache of all objects of a kind, in all namespaces.
    pub fn all<K: CachedResource<DynamicType = ()>>(&self) -> Objects<K> {
        self.selected("", "")
    }

    /// Returns the cache of a kind that the server may not serve. While it is not served, the cache
    /// is empty and counts as synced.
    pub fn optional<K: CachedResource<DynamicType = ()>>(&self) -> Objects<K> {
        let collection = Collection::of::<K>(&(), "", "");
        let cache = self.shared(vec![(name_of::<K>("", ""), collection)]);
        cache.set_optional();
        Arc::new(cache)
    }

    /// Returns the objects of a kind in one namespace. A Role there is enough to read them.
    ///
    /// For more selectors, use [`of`](Self::of).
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
        let name = metadata_name(resource);
        self.start(name, Collection::of::<PartialObjectMeta>(resource, "", ""))
    }

    /// Stops the watch started by [`metadata`](Self::metadata), for a kind that is no longer
    /// served.
    pub fn forget(&self, resource: &ApiResource) {
        let informers = self.started().remove(&metadata_name(resource));
        for watch in informers.iter().flatten().flat_map(|i| &*i.watches) {
            watch.task.abort();
            self.inner.watches.remove(watch);
        }
    }

    /// Returns the path and selectors of each cache that has not read its objects yet.
    pub fn unsynced(&self) -> Vec<String> {
        let running = self.inner.watches.running().into_iter();
        let unsynced = running.filter(|watch| !watch.sink.is_synced());
        unsynced.map(|watch| watch.subject.clone()).collect()
    }

    pub(crate) fn watches(&self) -> Watches {
        self.inner.watches.clone()
    }

    fn started(&self) -> MutexGuard<'_, BTreeMap<String, Vec<Informer>>> {
        lock(&self.inner.started)
    }

    fn omitted<K: 'static>(&self) -> Arc<Omitted> {
        let omitted = self.omitted.get(&TypeId::of::<K>());
        omitted.cloned().unwrap_or_default()
    }

    /// Returns the shared cache `name` of type `K`, and starts its watch if it is new.
    fn start<K: CachedResource>(&self, name: String, collection: Collection) -> Objects<K> {
        Arc::new(self.shared(vec![(name, collection)]))
    }

    /// Returns the shared cache of the named `collections`, which differ only in their namespace.
    pub(crate) fn shared<K: CachedResource>(
        &self,
        collections: Vec<(String, Collection)>,
    ) -> InformerCache<K> {
        let name = joined_names(&collections);
        let mut started = self.started();
        let informers = started.entry(name).or_default();
        let omitted = self.omitted::<K>();
        let mut caches = informers.iter().filter(|i| i.omitted == omitted);
        if let Some(cache) = caches.find_map(|i| i.cache.downcast_ref::<InformerCache<K>>()) {
            return cache.clone();
        }
        let cache = self.unshared(collections, indexed::<K>());
        informers.push(Informer {
            cache: Box::new(cache.clone()),
            omitted,
            watches: cache.watches.clone(),
        });
        cache
    }

    /// Starts the watches that fill `objects` for as long as the returned cache is in use.
    pub(crate) fn unshared<K: CachedResource>(
        &self,
        collections: Vec<(String, Collection)>,
        mut objects: MemoryCache<ObjectKey, K>,
    ) -> InformerCache<K> {
        let packing = self.packed.get(&TypeId::of::<K>());
        if let Some(packing) = packing.and_then(|p| p.downcast_ref::<JsonPacking<K>>()) {
            objects = packing.apply(&self.inner.env, objects);
        }

        let objects = Arc::new(objects);
        InformerCache {
            env: self.inner.env.clone(),
            watches: self.spawn_all(collections, self.omitted::<K>(), objects.clone()),
            objects,
            is_strict: false,
        }
    }

    fn spawn_all(
        &self,
        collections: Vec<(String, Collection)>,
        omitted: Arc<Omitted>,
        sink: Arc<dyn Sink>,
    ) -> Arc<[Arc<Watch>]> {
        let keys = collections.iter().map(|(_, c)| &c.location.key);
        let sinks = shards::split(sink, keys.map(|key| key.namespace.clone()).collect());
        let parts = collections.into_iter().zip(sinks);
        parts
            .map(|((name, collection), sink)| self.spawn(&name, collection, omitted.clone(), sink))
            .collect()
    }

    fn spawn(
        &self,
        name: &str,
        collection: Collection,
        omitted: Arc<Omitted>,
        sink: Arc<dyn Sink>,
    ) -> Arc<Watch> {
        let env = &self.inner.env;
        let (optional, lost_version) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let subject = name.trim_end_matches(['?', '&']);
        // Metadata is watched for every served kind, and one faulty CRD can break its own watch, so
        // the check is advisory.
        let check = if name.starts_with(METADATA_PREFIX) {
            env.check("metadata-watch", subject, Impact::Advisory)
        } else {
            env.check("watch", format!("watch {subject}"), Impact::Unhealthy)
        };
        let types = collection.types.clone();
        let lost = lost_version.clone();
        let omits_fields = omitted != Arc::default();
        let reflector = Reflector {
            env: env.clone(),
            client: self.inner.client.clone(),
            collection: collection.clone(),
            cache: Writer::new(env, subject, types, omitted, sink.clone(), lost),
            optional: optional.clone(),
            forbidden: Cancel::new(),
            name: name.to_owned(),
            check,
        };
        let watch = Arc::new(Watch {
            subject: subject.to_owned(),
            client: self.inner.client.clone(),
            collection,
            sink,
            version: reflector.cache.version.clone(),
            forbidden: reflector.forbidden.clone(),
            task: reflector.spawn(),
            optional,
            omits_fields,
            lost_version,
            unknown_index: OnceLock::new(),
        });
        self.inner.watches.add(&watch);
        watch
    }
}

fn joined_names(collections: &[(String, Collection)]) -> String {
    Vec::from_iter(collections.iter().map(|(name, _)| name.as_str())).join(" ")
}

fn metadata_name(resource: &ApiResource) -> String {
    let (version, plural) = (&resource.api_version, &resource.plural);
    format!("{METADATA_PREFIX}{version}/{plural}")
}

fn name_of<K: CachedResource<DynamicType = ()>>(fields: &str, labels: &str) -> String {
    format!("{}?{fields}&{labels}", K::url_path(&(), None))
}
