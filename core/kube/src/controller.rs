//! A control loop made of functions, for the objects of one kind.

use crate::{
    KubeSources, ObjectKey, Objects, Parts, Writer, controller_of,
    error::BoxError,
    kind::{KnownKind, has_cluster_scope, types_of},
    sources::owner_key,
    version_of,
};
use async_trait::async_trait;
use futures::future::BoxFuture;
use kube::Resource;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::lock;
use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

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
/// Those of [`ControlLoop`]. Also, the function never receives an object that is older than the
/// status which an earlier call stored with [`Writer::apply_status`].
///
/// # Caveats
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
    /// For each cached object, the version of a write to its status that the cache may lack, or 0.
    written: Mutex<BTreeMap<ObjectKey, Arc<AtomicU64>>>,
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
            written: Mutex::default(),
        }
    }

    /// Reconciles an object also when one of the `children` that it controls changes.
    pub fn owns<C: Resource + Send + Sync + 'static>(self, children: &Objects<C>) -> Self {
        let Some(resource) = K::fixed() else {
            let parents = self.objects.clone();
            return self.watches(children, move |child| cached_owner(&parents, child));
        };
        let parent = types_of(&resource);
        self.watches(children, move |child| {
            owner_key(child, &parent, has_cluster_scope::<K>())
        })
    }

    /// Reconciles the keys that `map` returns for each changed object of `related`, in its old and
    /// its new state. See [`keys_by_index`](crate::ObjectsExt::keys_by_index).
    pub fn watches<R: Send + Sync + 'static, I: IntoIterator<Item = ObjectKey>>(
        mut self,
        related: &Objects<R>,
        map: impl Fn(&R) -> I + Send + Sync + 'static,
    ) -> Self {
        let (related, map) = (related.clone(), Arc::new(map));
        self.sources.push(Box::new(move |sources| {
            let map = map.clone();
            sources.watch(&*related, move |object| map(object).into_iter().collect());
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

    /// Returns the object once the cache has the last write to its status, and a writer that
    /// records the next.
    async fn current(&self, cx: &Ctx, key: &ObjectKey) -> Option<(Arc<K>, Writer)> {
        let written = lock(&self.written).remove(key).unwrap_or_default();
        let cached = self.objects.get(key)?;
        lock(&self.written).insert(key.clone(), written.clone());
        let version = written.load(Relaxed);
        if version_of(&*cached) < version {
            self.objects.observed(version).await;
        }
        written.store(0, Relaxed);
        let object = self.objects.get(key)?;
        let writer = self.writer.tracking(cx, &*object, written);
        Some((object, writer))
    }

    async fn step(&self, object: Arc<K>, writer: Writer) -> Result<Next, BoxError> {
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
        (self.apply)(object, writer).await
    }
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
        sources.objects(&self.objects);
        self.sources.iter().for_each(|add| add(sources));
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next, Self::Error> {
        match self.current(cx, key).await {
            Some((object, writer)) => self.step(object, writer).await.map_err(Arc::from),
            None => Ok(Next::Done),
        }
    }
}
