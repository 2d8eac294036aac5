use crate::{ApiError, ObjectKey, controller_of, key_of, version_of};
use futures::StreamExt;
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::apis::meta::v1::APIResourceList};
use kube::{
    Api, Client, Resource,
    api::{ListParams, WatchEvent, WatchParams},
    core::PartialObjectMeta,
    discovery::ApiResource,
};
use luthier_core::{Cache, Shared};
use luthier_env::{Env, Rng, Task};
use serde::de::DeserializeOwned;
use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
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
        self.start(name, Api::all(self.0.client.clone()), fields, labels)
    }

    /// Only the metadata of every object of a kind that is known at run time. These are not kept when the last user drops them.
    pub fn metadata(&self, resource: &ApiResource) -> Objects<PartialObjectMeta> {
        let name = format!("metadata {}/{}", resource.api_version, resource.plural);
        self.start(name, Api::all_with(self.0.client.clone(), resource), "", "")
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

    fn start<K: Kept>(&self, name: String, api: Api<K>, fields: &str, labels: &str) -> Objects<K> {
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
        let watch = Watch {
            optional: optional.clone(),
            env: self.0.env.clone(),
            api,
            cache: cache.clone(),
            fields: Some(fields.to_owned()).filter(|s| !s.is_empty()),
            labels: Some(labels.to_owned()).filter(|s| !s.is_empty()),
            rng: self.0.env.rng(&name),
            name: name.clone(),
        };
        let task = self.0.env.spawn(format!("watch {name}"), watch.run());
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

/// A watch that starts over when it must. The state is whole again after each start, so nothing is remembered but the version.
struct Watch<K> {
    env: Env,
    api: Api<K>,
    cache: Arc<Shared<ObjectKey, K>>,
    fields: Option<String>,
    labels: Option<String>,
    /// A kind that is not served has no objects.
    optional: Arc<AtomicBool>,
    rng: Rng,
    name: String,
}

/// How a watch ended.
enum End {
    /// The server closed it, as it does after a while: go on from the last version.
    Closed,
    /// The version is too old: read everything again.
    Expired,
    /// The server does not know how to send initial events.
    NoInitialEvents,
    Failed(kube::Error),
}

impl<K: Kept> Watch<K> {
    async fn run(mut self) {
        let mut version: Option<String> = None;
        let mut streaming = true;
        let mut failures = 0u32;
        loop {
            let end = match &version {
                Some(_) => self.follow(&mut version, false).await,
                None if streaming => self.follow(&mut version, true).await,
                None => match self.list().await {
                    Ok(v) => {
                        version = Some(v);
                        continue;
                    }
                    Err(e) => End::Failed(e),
                },
            };
            match end {
                End::Closed => failures = 0,
                End::Expired => version = None,
                End::NoInitialEvents => streaming = false,
                End::Failed(e) => {
                    tracing::debug!(watch = self.name, "watch failed: {e}");
                    if self.optional.load(Relaxed) && self.is_unserved().await {
                        version = None;
                        self.cache.retain(&BTreeSet::new());
                        self.cache.set_synced();
                    }
                    failures = (failures + 1).min(6);
                    let longest = Duration::from_millis(250 << failures);
                    let wait = longest.mul_f64(0.5 + self.rng.unit() / 2.0);
                    self.env.sleep(wait).await;
                }
            }
        }
    }

    /// Asks discovery: a request for the kind itself may be forbidden before it is found to lead nowhere.
    async fn is_unserved(&self) -> bool {
        let (group, plural) = self.api.resource_url().rsplit_once('/').unwrap_or_default();
        let Ok(request) = http::Request::get(group).body(vec![]) else {
            return false;
        };
        match self
            .api
            .clone()
            .into_client()
            .request::<APIResourceList>(request)
            .await
        {
            Ok(served) => served.resources.iter().all(|r| r.name != plural),
            Err(e) => e.is_not_found(),
        }
    }

    async fn follow(&self, version: &mut Option<String>, initial: bool) -> End {
        let mut params = WatchParams {
            label_selector: self.labels.clone(),
            field_selector: self.fields.clone(),
            ..WatchParams::default()
        };
        if initial {
            params = params.initial_events();
        }
        let stream = match self
            .api
            .watch(&params, version.as_deref().unwrap_or(""))
            .await
        {
            Ok(stream) => stream,
            Err(e)
                if initial
                    && matches!(e.status(), Some(400 | 403 | 422))
                    && e.reason() != "Forbidden" =>
            {
                return End::NoInitialEvents;
            }
            Err(e) if e.status() == Some(410) => return End::Expired,
            Err(e) => return End::Failed(e),
        };
        let mut stream = std::pin::pin!(stream);
        let begun = self.env.now();
        let mut seen = initial.then(BTreeSet::new);
        loop {
            match stream.next().await {
                None if seen.is_some() => {
                    return End::Failed(kube::Error::Service(
                        "the watch ended before its initial events".into(),
                    ));
                }
                // A server that is shutting down closes every watch at once: asking again without a pause would spin
                None if self.env.now() - begun < Duration::from_secs(1) => {
                    return End::Failed(kube::Error::Service("the watch ended at once".into()));
                }
                None => return End::Closed,
                Some(Err(e)) => return End::Failed(e),
                Some(Ok(WatchEvent::Added(object) | WatchEvent::Modified(object))) => {
                    let at = version_of(&object);
                    let key = self.put(object);
                    match &mut seen {
                        Some(seen) => drop(seen.insert(key)),
                        None => self.moved(version, at),
                    }
                }
                Some(Ok(WatchEvent::Deleted(object))) => {
                    self.cache.remove(&key_of(&object));
                    if let Some(seen) = &mut seen {
                        seen.remove(&key_of(&object));
                    } else {
                        self.moved(version, version_of(&object));
                    }
                }
                Some(Ok(WatchEvent::Bookmark(mark))) => {
                    if mark
                        .metadata
                        .annotations
                        .contains_key("k8s.io/initial-events-end")
                        && let Some(seen) = seen.take()
                    {
                        self.cache.retain(&seen);
                        self.cache.set_synced();
                    }
                    if seen.is_none() {
                        self.moved(version, mark.metadata.resource_version.parse().unwrap_or(0));
                    }
                }
                Some(Ok(WatchEvent::Error(status))) if status.code == 410 => return End::Expired,
                Some(Ok(WatchEvent::Error(status))) => {
                    return End::Failed(kube::Error::Api(status));
                }
            }
        }
    }

    async fn list(&self) -> Result<String, kube::Error> {
        let mut params = ListParams {
            label_selector: self.labels.clone(),
            field_selector: self.fields.clone(),
            ..ListParams::default()
        }
        .limit(500);
        let mut seen = BTreeSet::new();
        loop {
            let page = self.api.list(&params).await?;
            seen.extend(page.items.into_iter().map(|object| self.put(object)));
            match page.metadata.continue_.filter(|c| !c.is_empty()) {
                Some(next) => params.continue_token = Some(next),
                None => {
                    let version = page.metadata.resource_version.unwrap_or_default();
                    self.cache.retain(&seen);
                    self.cache.set_synced();
                    self.cache.advance(version.parse().unwrap_or(0));
                    return Ok(version);
                }
            }
        }
    }

    fn put(&self, mut object: K) -> ObjectKey {
        object.meta_mut().managed_fields = None;
        let key = key_of(&object);
        // After a new start most objects are what they were: those who follow need not hear of them.
        if self
            .cache
            .get(&key)
            .is_none_or(|old| old.meta().resource_version != object.meta().resource_version)
        {
            self.cache.put(key.clone(), object);
        }
        key
    }

    fn moved(&self, version: &mut Option<String>, to: u64) {
        if to > 0 {
            *version = Some(to.to_string());
            self.cache.advance(to);
        }
    }
}
