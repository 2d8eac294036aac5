//! A control loop made of functions, for the objects of one kind.

mod prune;
mod record;
mod start;

use crate::{
    ObjectKey, Objects, ObjectsExt, Parts, Trigger, Writer, controller_of,
    key::hash_of,
    key_of,
    kind::{KnownKind, has_cluster_scope, types_of},
    own_writes::recorded,
    sources::owner_key,
    sweep::SweptMap,
    trigger::Requested,
    version_of,
    watch::Watches,
    writer::{Fingerprints, Repeats},
};
use async_trait::async_trait;
use futures::{FutureExt, Stream, StreamExt, future::BoxFuture, stream::BoxStream};
use kube::Resource;
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_env::lock;
use prune::{Children, Pruning, is_latest};
use record::Record;
use serde::Serialize;
use start::PartialCaches;
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};

/// The delay of a reconcile that has to be repeated, because a cache was behind.
const STALE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The result of a [`Controller`]'s function. After an error the object is retried with backoff.
pub type ReconcileResult = Result<Next, Box<dyn std::error::Error + Send + Sync>>;

type Step<K> = Box<dyn Fn(Arc<K>, Writer) -> BoxFuture<'static, ReconcileResult> + Send + Sync>;
type AddSource = Box<dyn Fn(&mut Sources<ObjectKey>) + Send + Sync>;

/// A [`ControlLoop`] that calls a function for each changed object of a cache.
///
/// ```
/// use k8s_openapi::api::core::v1::{ConfigMap, Service};
/// use luthier_core::Next;
/// use luthier_kube::{Controller, Parts, ReconcileResult, Writer};
/// use std::sync::Arc;
///
/// /// Publishes the address of each Service in a ConfigMap.
/// fn addresses(parts: &Parts) -> Controller<Service> {
///     Controller::new("addresses", parts, &parts.informers.all(), publish)
///         .owns(&parts.informers.all::<ConfigMap>())
/// }
///
/// async fn publish(service: Arc<Service>, writer: Writer) -> ReconcileResult {
///     let address = service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_ref());
///     let map = serde_json::json!({ "data": { "address": address } });
///     writer.apply_owned::<ConfigMap>(&*service, map).await?;
///     Ok(Next::Done)
/// }
/// ```
///
/// `K` is a typed kind, or `DynamicObject` with a cache from
/// [`Informers::dynamic`](crate::Informers::dynamic).
///
/// # Guarantees
/// Those of [`ControlLoop`]. Also, the function is called for an object only once the caches of
/// [`Parts::informers`] show what its earlier calls for that object wrote, through the [`Writer`],
/// [`Writer::client`] or [`Parts::client`]. That includes deletions, and writes whose response was
/// lost. While a cache is more than 5 s behind, the object is requeued and the advisory health check
/// `own-writes` fails.
///
/// If the [`Writer`] refuses a write because the object has changed since the function received it,
/// the function is called again with the new state, even if it ignores the error.
///
/// The function is first called once the caches given to [`new`](Self::new), [`owns`](Self::owns)
/// and [`watches`](Self::watches) have synced.
///
/// # Caveats
/// A cache need not show a write during the call that makes it, nor during a call for another
/// object. A task that the function spawns must write through the [`Writer`] or its client.
///
/// The function is not called for an object that is gone or being deleted. Use
/// [`with_finalizer`](Self::with_finalizer) to act on deletions. Implement [`ControlLoop`] yourself
/// for other keys, priorities, retry policies or child tasks.
#[must_use = "a controller runs only in an Operator or a Runner"]
pub struct Controller<K> {
    name: &'static str,
    objects: Objects<K>,
    writer: Writer,
    apply: Step<K>,
    finalizers: Vec<(String, Step<K>)>,
    sources: Vec<AddSource>,
    pruned: Vec<Box<dyn Children>>,
    partial_caches: PartialCaches,
    /// The encoder of an object, if repeated applies are skipped.
    encode: Option<fn(&K) -> serde_json::Result<Vec<u8>>>,
    watches: Watches,
    records: Mutex<SweptMap<ObjectKey, Arc<Record>>>,
    /// The applies of each object's last reconcile, by the hash of its key, if repeated ones are
    /// skipped. A collision only costs requests.
    applies: Mutex<BTreeMap<u64, Fingerprints>>,
}

impl<K> fmt::Debug for Controller<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Controller").field(&self.name).finish()
    }
}

impl<K: KnownKind + Send + Sync + 'static> Controller<K> {
    /// Creates a controller that calls `apply` for each of `objects`, at the start and whenever it
    /// changes. `name` appears in logs and metrics, and is the field manager of the [`Writer`].
    pub fn new<F: Future<Output = ReconcileResult> + Send + 'static>(
        name: &'static str,
        parts: &Parts,
        objects: &Objects<K>,
        apply: impl Fn(Arc<K>, Writer) -> F + Send + Sync + 'static,
    ) -> Self {
        Self {
            name,
            objects: objects.clone(),
            writer: parts.writer(name),
            apply: Box::new(move |object, writer| Box::pin(apply(object, writer))),
            finalizers: vec![],
            sources: vec![],
            pruned: vec![],
            partial_caches: PartialCaches::default(),
            encode: None,
            watches: parts.informers.watches(),
            records: Mutex::default(),
            applies: Mutex::default(),
        }
    }

    /// Reconciles an object also when one of the `children` that it controls changes.
    pub fn owns<C: Resource + Send + Sync + 'static>(self, children: &Objects<C>) -> Self {
        // A child is in its owner's namespace, so the owner need not wait for the others.
        let children = children.clone();
        let partial_caches = self.partial_caches.clone();
        let subscribe = move || partial_caches.subscribe(&children);
        let Some(resource) = K::fixed() else {
            let parents = self.objects.clone();
            return self.with_deltas(subscribe, move |child| cached_owner(&parents, child));
        };
        let parent = types_of(&resource);
        self.with_deltas(subscribe, move |child| {
            owner_key(child, &parent, has_cluster_scope::<K>())
        })
    }

    /// Acts like [`owns`](Self::owns), and after each successful call of the function deletes those
    /// of the object's `children` that the call did not write.
    ///
    /// # Guarantees
    /// A child is deleted only if the API confirms that a controller of this name, and no other,
    /// applied it for this very owner, and that the function saw the owner's current spec, labels
    /// and annotations. That holds for children from before a restart too. A child whose apply
    /// failed is kept, even if the function ignores the error.
    ///
    /// The function's [`Writer`] gives each child that it applies the annotation
    /// `luthier.dev/pruned-by`. A child without it is never deleted, whatever its field manager.
    ///
    /// # Assumptions
    /// A call that returns `Ok`, also with [`Next::After`], has applied every child that it wants,
    /// or has called [`Writer::keep`] or [`Writer::keep_all`]. The client may `delete` the kind.
    /// No other controller that prunes has the same name.
    pub fn prunes<C: KnownKind + Send + Sync + 'static>(mut self, children: &Objects<C>) -> Self {
        self.writer = self.writer.with_marked_children();
        self.pruned.push(Box::new(children.clone()));
        self.owns(children)
    }

    /// Reconciles the keys that `map` returns for each changed object of `related`, in its old and
    /// its new state. See [`keys_by_index`](crate::ObjectsExt::keys_by_index).
    pub fn watches<R: Send + Sync + 'static, I: IntoIterator<Item = ObjectKey>>(
        self,
        related: &Objects<R>,
        map: impl Fn(&R) -> I + Send + Sync + 'static,
    ) -> Self {
        let related = related.clone();
        self.with_deltas(move || related.subscribe(), map)
    }

    /// Acts like [`watches`](Self::watches), but the controller does not wait until `related` has
    /// synced. Use it for a cache that the function does not read, and that may be forbidden.
    pub fn wakes_on<R: Send + Sync + 'static, I: IntoIterator<Item = ObjectKey>>(
        self,
        related: &Objects<R>,
        map: impl Fn(&R) -> I + Send + Sync + 'static,
    ) -> Self {
        let related = related.clone();
        self.with_deltas(move || start::without_wait(&related), map)
    }

    fn with_deltas<R: Send + Sync + 'static, I: IntoIterator<Item = ObjectKey>>(
        mut self,
        subscribe: impl Fn() -> BoxStream<'static, Delta<R>> + Send + Sync + 'static,
        map: impl Fn(&R) -> I + Send + Sync + 'static,
    ) -> Self {
        let map = Arc::new(map);
        self.sources.push(Box::new(move |sources| {
            let map = map.clone();
            sources.deltas(subscribe(), move |object| map(object).into_iter().collect());
        }));
        self
    }

    /// Lets the objects in the other namespaces start, if a cache given to [`new`](Self::new) or
    /// [`owns`](Self::owns) is forbidden to read some of its
    /// [namespaces](crate::InformerBuilder::namespaces).
    ///
    /// # Assumptions
    /// The function reads those caches only in the namespace of its object. A cache given to
    /// [`watches`](Self::watches) must still sync whole.
    pub fn starts_by_namespace(self) -> Self {
        self.partial_caches.allow();
        self
    }

    /// Sends no apply that only repeats one of the object's previous reconcile. A reconcile's own
    /// writes cause the next, so this usually halves the requests.
    ///
    /// # Guarantees
    /// An apply is skipped only if its body is the same, and [`Parts::informers`] have its object
    /// in the very version that the earlier apply returned. Each of their caches of that kind and
    /// namespace must hold the whole object, and one must have the applied type.
    ///
    /// # Caveats
    /// A skipped apply returns the cached object, which has no `managedFields`. Admission does not
    /// see it, and another writer's change is undone only once the cache shows it.
    pub fn skips_repeated_applies(mut self) -> Self
    where
        K: Serialize,
    {
        self.encode = Some(|object| serde_json::to_vec(object));
        self
    }

    /// Reconciles each key of a stream, such as the messages of a queue. `open` is called when the
    /// controller starts. The controller continues if the stream ends.
    pub fn watches_stream<S: Stream<Item = ObjectKey> + Send + 'static>(
        mut self,
        open: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self {
        self.sources.push(Box::new(move |sources| {
            sources.stream(open().map(|key| vec![key]));
        }));
        self
    }

    /// Reconciles the objects that `trigger` requests.
    pub fn with_trigger(mut self, trigger: &Trigger) -> Self {
        let trigger = trigger.clone();
        let objects = self.objects.clone();
        self.sources.push(Box::new(move |sources| {
            let objects = objects.clone();
            sources.stream(trigger.subscribe().map(move |requested| match requested {
                Requested::Keys(keys) => Vec::from_iter(keys),
                Requested::All => objects.keys(),
            }));
        }));
        self
    }

    /// Keeps the finalizer `name` on each object, and calls `cleanup` when the object is being
    /// deleted, until it returns [`Next::Done`]. [`Writer::finalizer`] has the rules.
    ///
    /// Several finalizers are cleaned up one after the other, in the order of the calls.
    ///
    /// # Panics
    /// Panics if the controller already has a finalizer `name`.
    #[track_caller]
    pub fn with_finalizer<F: Future<Output = ReconcileResult> + Send + 'static>(
        mut self,
        name: impl Into<String>,
        cleanup: impl Fn(Arc<K>, Writer) -> F + Send + Sync + 'static,
    ) -> Self {
        let name = name.into();
        assert!(
            self.finalizers.iter().all(|(other, _)| *other != name),
            "the controller {} already has the finalizer {name}",
            self.name
        );
        let cleanup: Step<K> = Box::new(move |object, writer| Box::pin(cleanup(object, writer)));
        self.finalizers.push((name, cleanup));
        self
    }

    fn record(&self, key: &ObjectKey) -> Arc<Record> {
        let mut records = lock(&self.records);
        records.sweep(|key, record| {
            let version = self.objects.get(key).map(|object| version_of(&*object));
            Arc::get_mut(record).is_some_and(|idle| idle.is_spent(version))
        });
        let record = records.entries.entry(key.clone());
        let record = record.or_insert_with(|| Arc::new(Record::new(self.watches.clone())));
        record.clone()
    }

    /// Returns the object once the cache has the last write to its status.
    async fn current(&self, key: &ObjectKey, record: &Record) -> Option<Arc<K>> {
        let version = record.status_version.load(Relaxed);
        let is_behind = version_of(&*self.objects.get(key)?) < version;
        // A cache with a forbidden namespace reaches no version.
        if is_behind && self.objects.ready().now_or_never().is_some() {
            self.objects.observed(version).await;
        }
        record.status_version.store(0, Relaxed);
        self.objects.get(key)
    }

    /// Returns whether the informers of the controller's parts hold `object`. Another cache may show
    /// another cluster, and the object of the same name that the writer reaches is then a copy.
    fn is_local(&self, key: &ObjectKey, object: &K) -> bool {
        let watches = self.watches.running();
        let mut cached = watches.iter().filter_map(|watch| watch.sink.object(key));
        cached.any(|cached| cached.metadata().uid == object.meta().uid)
    }

    async fn step(&self, object: Arc<K>, writer: Writer, record: &Record) -> ReconcileResult {
        if object.meta().deletion_timestamp.is_some() {
            for (name, cleanup) in &self.finalizers {
                let cleanup = |object| cleanup(object, writer.clone());
                let next = writer.finalize(name, object.clone(), cleanup).await?;
                if next != Next::Done {
                    return Ok(next);
                }
            }
            return Ok(Next::Done);
        }
        for (name, _) in &self.finalizers {
            if !writer.ensure_finalizer(name, &*object).await? {
                return Ok(Next::Done);
            }
        }
        if self.pruned.is_empty() {
            return (self.apply)(object, writer).await;
        }

        // Without this read, a function that changes the owner in each call would never prune.
        let target = writer.target(&*object).await?;
        let is_deferred = record.is_pruning_deferred.load(Relaxed);
        let was_owner_latest = is_deferred && is_latest(&target, object.meta()).await;

        record.writes.collect_wanted();
        let applied = (self.apply)(object.clone(), writer.clone()).await;
        let wanted = record.writes.take_wanted();
        let next = applied?;
        let pruning = Pruning {
            writer: &writer,
            target,
            owner: object.meta(),
            was_owner_latest,
            wanted,
            writes: &record.writes,
            foreign: &record.foreign_children,
        };
        let is_complete = pruning.run(&self.pruned).await?;
        record.is_pruning_deferred.store(!is_complete, Relaxed);
        Ok(if is_complete { next } else { retry_soon(next) })
    }
}

/// Returns `next`, with a delay of at most [`STALE_RETRY_DELAY`].
fn retry_soon(next: Next) -> Next {
    Next::After(match next {
        Next::After(delay) => delay.min(STALE_RETRY_DELAY),
        _ => STALE_RETRY_DELAY,
    })
}

/// Returns the key of the controller of `child` among objects whose kind and scope only they know.
/// An owner that is not cached yet is reconciled when it arrives.
fn cached_owner<K: KnownKind + Send + Sync + 'static>(
    parents: &Objects<K>,
    child: &impl Resource,
) -> Option<ObjectKey> {
    let name = &controller_of(child)?.name;
    let namespace = child.meta().namespace.as_deref().unwrap_or_default();
    let beside_child = parents.get(&ObjectKey::new(namespace, name));
    let parent = beside_child.or_else(|| parents.get(&ObjectKey::new("", name)))?;
    owner_key(
        child,
        &parent.type_meta()?,
        parent.meta().namespace.is_none(),
    )
}

#[async_trait]
impl<K: KnownKind + Send + Sync + 'static> ControlLoop for Controller<K> {
    type Key = ObjectKey;
    type Error = Arc<dyn std::error::Error + Send + Sync>;

    fn name(&self) -> &'static str {
        self.name
    }

    fn sources(&self, sources: &mut Sources<ObjectKey>) {
        let changes = self.partial_caches.subscribe(&self.objects);
        sources.deltas(changes, |object| vec![key_of(object)]);
        self.sources.iter().for_each(|add| add(sources));
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next, Self::Error> {
        if !self.partial_caches.have_synced(key) {
            let may_exist = self.objects.get(key).is_some();
            return Ok(if may_exist {
                retry_soon(Next::Done)
            } else {
                Next::Done
            });
        }

        // This also precedes the end of a record, since a new object may take the name.
        let record = self.record(key);
        let is_current = luthier_env::select! {
            waited = record.writes.wait(&cx.env) => waited.map_err(|e| Arc::new(e) as Self::Error)?,
            () = cx.cancel.cancelled() => false,
        };
        if !is_current {
            return Ok(Next::After(STALE_RETRY_DELAY));
        }
        let Some(object) = self.current(key, &record).await else {
            lock(&self.records).entries.remove(key);
            lock(&self.applies).remove(&hash_of(key));
            return Ok(Next::Done);
        };

        let status = record.status_version.clone();
        let writes = record.writes.clone();
        let types = object.type_meta().filter(|_| self.is_local(key, &object));
        let repeats = self.encode.map(|encode| {
            let object = object.clone();
            let previous = lock(&self.applies)
                .remove(&hash_of(key))
                .unwrap_or_default();
            Repeats::new(previous, version_of(&*object), move || encode(&object))
        });
        let writer = self
            .writer
            .tracking(cx, object.meta(), types, status, writes, repeats);
        let step = self.step(object, writer.clone(), &record);
        let result = recorded(record.writes.clone(), step).await;
        if let Some(applies) = writer.applies().filter(|it| !it.is_empty()) {
            lock(&self.applies).insert(hash_of(key), applies);
        }
        let next = result?;

        // The function has ignored a conflict, and a predicate may hide the change that caused it.
        Ok(if writer.is_outdated() {
            retry_soon(next)
        } else {
            next
        })
    }
}
