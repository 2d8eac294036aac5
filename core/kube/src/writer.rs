//! Server-side apply of objects, owned objects and statuses.

mod owner;
mod ownership;
mod repeats;
mod status;

pub(crate) use repeats::{Fingerprints, Repeats};

use crate::{
    ApiError, ObjectKey,
    discovery::{Discovery, Served},
    key_of,
    kind::{KnownKind, has_cluster_scope, required_types},
    location::Location,
    own_writes::{OwnWrites, recording},
    requests::{invalid, outdated},
    sources::group,
    target::Target,
    watch::Watches,
};
use kube::{
    Client, Error, Resource, ResourceExt,
    core::{ObjectMeta, TypeMeta},
    discovery::ApiResource,
};
use luthier_core::Ctx;
use luthier_env::{Cancel, Env, lock};
use owner::Owner;
use ownership::Ownership;
use repeats::Part;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use status::OwnStatuses;
use std::{
    collections::BTreeSet,
    fmt,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};
use tokio::runtime::Handle;

/// The annotation on the children that a pruning controller has applied. Its value is the
/// controller's name. A field manager alone proves too little, since any client may use that name.
pub(crate) const PRUNED_BY: &str = "luthier.dev/pruned-by";

/// A client for the writes of a controller, under one field manager.
///
/// ```
/// use k8s_openapi::api::{apps::v1::Deployment, core::v1::ConfigMap};
/// use luthier_kube::Writer;
/// use serde_json::json;
///
/// async fn configure(web: &Deployment, writer: &Writer) -> kube::Result<ConfigMap> {
///     writer.apply_owned(web, json!({ "data": { "greeting": "hello" } })).await
/// }
/// ```
///
/// Each object may be a `DynamicObject` with its `apiVersion` and `kind`. The writer then looks up
/// the resource of that kind in the API's discovery, once.
///
/// # Guarantees
/// The `apply` methods use server-side apply, and take over fields that another manager has set.
/// They are idempotent: a request that changes nothing wakes no watcher.
///
/// In a [`Controller`](crate::Controller) whose objects come from the informers of its parts, an
/// apply of the reconciled object carries its UID. It thus neither creates the object again nor
/// reaches a new one of the same name.
///
/// # Assumptions
/// Each call gives all the fields that this manager wants on that object or status. Fields that it
/// applied earlier and now omits are removed.
#[derive(Clone)]
pub struct Writer {
    env: Env,
    client: Client,
    manager: Arc<str>,
    discovery: Arc<Discovery>,
    ownership: Arc<Ownership>,
    own_statuses: Arc<OwnStatuses>,
    reconcile: Option<Arc<Reconcile>>,
    /// Whether the children of the reconciled object get the annotation [`PRUNED_BY`].
    marks_children: bool,
    attempt: u32,
    cancel: Cancel,
}

/// The state that the clones of a writer share during one reconcile of a controller.
struct Reconcile {
    uid: Option<String>,
    is_terminating: bool,
    /// `None` if the object may be in another cluster than the one that the writer reaches.
    types: Option<TypeMeta>,
    key: ObjectKey,
    writes: Arc<OwnWrites>,
    /// The result of [`Writer::client`]. It has a task in `runtime`, so it is built at its first use.
    client: OnceLock<Client>,
    runtime: Handle,
    repeats: Option<Repeats>,
    /// Whether a write was refused, because the reconcile saw a state that has passed.
    is_outdated: AtomicBool,
    /// The newest version that a write of the object's status returned.
    status_version: Arc<AtomicU64>,
    /// Those of the reconciled object. Its next reconcile reads it again, and needs none.
    own_statuses: OwnStatuses,
    kept_uids: Mutex<BTreeSet<Option<String>>>,
    keeps_all: AtomicBool,
    /// The number of applies that have begun, and whose request has not ended. No request names the
    /// object of one that failed earlier, for example in discovery, so it may be any child.
    unfinished_applies: AtomicUsize,
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Writer").field(&self.manager).finish()
    }
}

impl Writer {
    /// Creates a writer. `manager` names it in `managedFields`, and must differ between controllers
    /// that write to the same object.
    pub fn new(env: Env, client: Client, manager: &str) -> Self {
        Self {
            env,
            client,
            manager: manager.into(),
            discovery: Arc::default(),
            ownership: Arc::default(),
            own_statuses: Arc::default(),
            reconcile: None,
            marks_children: false,
            attempt: 0,
            cancel: Cancel::new(),
        }
    }

    /// Returns the environment: clock, random numbers and tasks.
    pub fn env(&self) -> &Env {
        &self.env
    }

    /// Returns how often in a row a [`Controller`](crate::Controller) has failed for this object.
    /// It is 0 outside a controller.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Waits until the [`Controller`](crate::Controller) is asked to stop, at shutdown or when it
    /// loses the election. Select on it in a long step. After a lost election, the function is
    /// aborted at its next await point. Outside a controller it never ends.
    pub async fn cancelled(&self) {
        self.cancel.cancelled().await;
    }

    /// Returns the client, for all other requests. A [`Controller`](crate::Controller) reads the
    /// writes of this client as it reads those of the writer.
    pub fn client(&self) -> Client {
        let Some(reconcile) = &self.reconcile else {
            return self.client.clone();
        };
        let client = reconcile.client.get_or_init(|| {
            let _entered = reconcile.runtime.enter();
            recording(self.client.clone(), Some(reconcile.writes.clone()))
        });
        client.clone()
    }

    /// Exempts `child`, as read from a cache or the API, from
    /// [pruning](crate::Controller::prunes) after this reconcile. Call it for a child that is
    /// applied only once, such as a generated password.
    ///
    /// # Panics
    /// Panics if `child` has no UID.
    #[track_caller]
    pub fn keep(&self, child: &impl Resource) {
        assert!(
            child.meta().uid.is_some(),
            "the child {} has no UID; read it from the API or a cache",
            key_of(child)
        );
        if let Some(reconcile) = &self.reconcile {
            lock(&reconcile.kept_uids).insert(child.uid());
        }
    }

    /// Skips [pruning](crate::Controller::prunes) after this reconcile. Call it before an early
    /// return, for example while the object is paused.
    pub fn keep_all(&self) {
        if let Some(reconcile) = &self.reconcile {
            reconcile.keeps_all.store(true, Relaxed);
        }
    }

    /// Creates or updates an object of kind `K`, and returns it as stored. `object` is a `K` or
    /// JSON, and may omit `apiVersion` and `kind` unless `K` is `DynamicObject`.
    ///
    /// # Guarantees
    /// Each owner in its `ownerReferences` is confirmed as in [`apply_owned`](Self::apply_owned).
    ///
    /// # Errors
    /// Fails if the object has no name, is of another kind, has a namespace that does not fit the
    /// kind's scope, an owner is not confirmed, or the request fails.
    pub async fn apply<K>(&self, object: impl Serialize) -> Result<K, Error>
    where
        K: KnownKind + DeserializeOwned + 'static,
    {
        self.begin_apply();
        let object = serde_json::to_value(object).map_err(Error::SerdeError)?;
        let served = self.served::<K>(&object).await?;
        self.send(&served, manifest(object, &served.resource)?, None)
            .await
    }

    /// Applies `child` like [`apply`](Self::apply), with `owner` as its controller. The child is
    /// deleted with the owner. Its name and namespace default to the owner's.
    ///
    /// # Guarantees
    /// An object that another owner controls is never changed, even if both apply it at once. One
    /// without a controller is adopted, and so is the child of an earlier owner of the same kind and
    /// name.
    ///
    /// Before it adopts a child, or creates one that it has applied before, the writer confirms with
    /// the API that the owner has been neither replaced nor deleted since it was read. An owner that
    /// was already terminating then adopts nothing: an object that does not refer to it is applied
    /// without the reference. So a child that its owner's deletion has orphaned survives.
    ///
    /// # Assumptions
    /// The client may `list` or `get` the owner, as that of a controller may. Otherwise the writer
    /// logs a warning, and applies the child without the confirmation.
    ///
    /// # Errors
    /// Fails also if the owner has no UID, or is namespaced and the child is not in its namespace:
    /// the garbage collector does not follow such a reference. For the child of another owner,
    /// [`ApiError::is_already_owned`] is true, and for an owner that is not confirmed,
    /// [`ApiError::is_conflict`].
    pub async fn apply_owned<K>(
        &self,
        owner: &(impl KnownKind + Sync),
        child: impl Serialize,
    ) -> Result<K, Error>
    where
        K: KnownKind + DeserializeOwned + 'static,
    {
        self.begin_apply();
        let child = serde_json::to_value(child).map_err(Error::SerdeError)?;
        let served = self.served::<K>(&child).await?;
        let mut child = manifest(child, &served.resource)?;

        let owner = Owner::of(owner)?;
        let reference = json!(owner.reference);
        let namespace = owner.namespace.as_deref();
        let metadata = &mut child["metadata"];
        adopt(metadata, served.has_cluster_scope, reference, namespace).map_err(|fault| {
            let kind = &served.resource.kind;
            invalid(format!("{} cannot own this {kind}: {fault}", owner.key()))
        })?;
        self.send(&served, child, Some(owner)).await
    }

    /// Lets the writer look up the owners of children in these caches.
    pub(crate) fn with_caches(mut self, watches: Watches) -> Self {
        self.ownership = Arc::new(Ownership::new(watches));
        self
    }

    /// Lets each reconcile mark the children that it applies as its own to prune.
    pub(crate) fn with_marked_children(mut self) -> Self {
        self.marks_children = true;
        self
    }

    /// Returns the writer for one reconcile of `object`.
    pub(crate) fn tracking(
        &self,
        cx: &Ctx,
        object: &ObjectMeta,
        types: Option<TypeMeta>,
        status_version: Arc<AtomicU64>,
        writes: Arc<OwnWrites>,
        repeats: Option<Repeats>,
    ) -> Self {
        let reconcile = Reconcile {
            uid: object.uid.clone(),
            is_terminating: object.deletion_timestamp.is_some(),
            types,
            key: ObjectKey::new(
                object.namespace.as_deref().unwrap_or_default(),
                object.name.as_deref().unwrap_or_default(),
            ),
            writes,
            client: OnceLock::new(),
            runtime: Handle::current(),
            repeats,
            is_outdated: AtomicBool::new(false),
            status_version,
            own_statuses: OwnStatuses::default(),
            kept_uids: Mutex::default(),
            keeps_all: AtomicBool::new(false),
            unfinished_applies: AtomicUsize::new(0),
        };
        Self {
            attempt: cx.attempt,
            cancel: cx.cancel.clone(),
            reconcile: Some(Arc::new(reconcile)),
            ..self.clone()
        }
    }

    /// Returns the applies that the object's next reconcile may skip.
    pub(crate) fn applies(&self) -> Option<Fingerprints> {
        Some(self.reconcile.as_ref()?.repeats.as_ref()?.current())
    }

    pub(crate) fn manager(&self) -> &str {
        &self.manager
    }

    /// Returns whether this reconcile has made a write on a state that had passed.
    pub(crate) fn is_outdated(&self) -> bool {
        let reconcile = self.reconcile.as_ref();
        reconcile.is_some_and(|reconcile| reconcile.is_outdated.load(Relaxed))
    }

    /// Has the reconcile repeated, once the caches show the present state of `location`. Returns
    /// the error for the refused write.
    fn outdated(&self, location: &Location, message: &str) -> Error {
        if let Some(reconcile) = &self.reconcile {
            reconcile.is_outdated.store(true, Relaxed);
            reconcile.writes.refresh(location.clone());
        }
        outdated(message)
    }

    /// Adds the UID to the `metadata` of an apply of `kind` to `location`, if that is the reconciled
    /// object. A function that has deleted the object itself may create it again.
    fn identify_if_reconciled(&self, kind: &str, location: &Location, metadata: &mut Value) {
        if let Some(reconcile) = &self.reconcile
            && let Some(types) = &reconcile.types
            && (group(&types.api_version), &*types.kind) == (&*location.group, kind)
            && reconcile.key == location.key
            && !reconcile.writes.has_deleted(location)
            && let Some(uid) = &reconcile.uid
            && metadata["uid"].is_null()
        {
            metadata["uid"] = uid.as_str().into();
        }
    }

    /// Returns whether this reconcile has exempted `child` from pruning.
    pub(crate) fn keeps(&self, child: &ObjectMeta) -> bool {
        self.reconcile.as_ref().is_some_and(|reconcile| {
            // A function that is asked to stop may return before it has applied everything.
            self.cancel.is_cancelled()
                || reconcile.keeps_all.load(Relaxed)
                || reconcile.unfinished_applies.load(Relaxed) > 0
                || lock(&reconcile.kept_uids).contains(&child.uid)
        })
    }

    /// Adds [`PRUNED_BY`] to the `metadata` of a child of the reconciled object.
    fn mark_if_child(&self, metadata: &mut Value) {
        let Some(uid) = self.reconcile.as_ref().and_then(|r| r.uid.as_deref()) else {
            return;
        };
        let mut owners = metadata["ownerReferences"].as_array().into_iter().flatten();
        if !owners.any(|owner| owner["uid"] == uid && owner["controller"] == true) {
            return;
        }

        // The server rejects annotations of any other type.
        let annotations = &mut metadata["annotations"];
        if annotations.is_object() || annotations.is_null() {
            annotations[PRUNED_BY] = self.manager().into();
        }
    }

    fn begin_apply(&self) {
        if let Some(reconcile) = &self.reconcile {
            reconcile.unfinished_applies.fetch_add(1, Relaxed);
        }
    }

    fn finish_apply(&self) {
        if let Some(reconcile) = &self.reconcile {
            reconcile.unfinished_applies.fetch_sub(1, Relaxed);
        }
    }

    /// Returns the location of `object`.
    pub(crate) async fn target<K: KnownKind>(&self, object: &K) -> Result<Target<'_>, Error> {
        let resource = match K::fixed() {
            Some(resource) => resource,
            None => {
                let types = required_types(object)?;
                self.discovery.find(&self.client, &types).await?.resource
            }
        };
        let meta = object.meta();
        let name = meta.name.as_deref().unwrap_or_default();
        Ok(self.target_at::<K>(&resource, meta.namespace.as_deref(), name))
    }

    fn target_at<K: KnownKind>(
        &self,
        resource: &ApiResource,
        namespace: Option<&str>,
        name: &str,
    ) -> Target<'_> {
        let writes = self.reconcile.as_ref().map(|reconcile| &reconcile.writes);
        Target::new::<K>(&self.client, &K::dynamic_type(resource), namespace, name)
            .recorded_in(writes)
    }

    /// Returns the resource of `K`, or else that of the kind which `object` names.
    async fn served<K: KnownKind + 'static>(&self, object: &Value) -> Result<Served, Error> {
        if let Some(resource) = K::fixed() {
            return Ok(Served {
                resource,
                has_cluster_scope: has_cluster_scope::<K>(),
            });
        }
        let Some((api_version, kind)) = text(object, "apiVersion").zip(text(object, "kind")) else {
            return Err(invalid(
                "a DynamicObject needs apiVersion and kind".to_owned(),
            ));
        };
        let types = TypeMeta {
            api_version: api_version.to_owned(),
            kind: kind.to_owned(),
        };
        self.discovery.find(&self.client, &types).await
    }

    async fn send<K>(
        &self,
        served: &Served,
        mut object: Value,
        controller: Option<Owner>,
    ) -> Result<K, Error>
    where
        K: KnownKind + DeserializeOwned + 'static,
    {
        if self.marks_children {
            self.mark_if_child(&mut object["metadata"]);
        }

        let resource = &served.resource;
        let metadata = &object["metadata"];
        let kind = resource.kind.as_str();
        let Some(name) = text(metadata, "name") else {
            return Err(invalid(format!("the {kind} has no metadata.name")));
        };
        let namespace = text(metadata, "namespace");
        if namespace.is_some() == served.has_cluster_scope {
            self.discovery.forget(resource);
            let fault = match namespace {
                Some(_) => "has cluster scope, and cannot have",
                None => "needs",
            };
            let fault = format!("the {kind} {name} {fault} metadata.namespace");
            return Err(invalid(fault));
        }
        tracing::debug!(kind, namespace, name, "applying the object");
        let target = self.target_at::<K>(resource, namespace, name);
        self.identify_if_reconciled(kind, target.location(), &mut object["metadata"]);
        let apply = self.repeatable(&target, Part::Object, &object);
        if let Some(unchanged) = apply.as_ref().and_then(|it| it.skip(&self.ownership)) {
            self.finish_apply();
            return Ok(unchanged);
        }

        let owners = Owner::all_in(&object["metadata"], controller, self.reconcile.as_deref());
        let reply = if owners.is_empty() {
            target.apply(self.manager(), &object).await
        } else {
            self.ownership.apply(self, &target, &owners, object).await
        };
        self.finish_apply();
        if reply.as_ref().is_err_and(ApiError::is_not_found) {
            self.discovery.forget(resource);
        }

        let (object, stored) = reply?.decode();
        apply.inspect(|it| it.remember(&stored));
        if !owners.is_empty() {
            self.ownership.remember(target.location(), stored);
        }
        object
    }
}

/// Returns `object` as a JSON object with `apiVersion`, `kind` and `metadata`.
fn manifest(object: Value, resource: &ApiResource) -> Result<Value, Error> {
    complete(object, &resource.api_version, &resource.kind).map_err(invalid)
}

fn complete(mut object: Value, api_version: &str, kind: &str) -> Result<Value, String> {
    let Some(fields) = object.as_object_mut() else {
        return Err(format!("a {kind} must be a JSON object"));
    };
    for (field, expected) in [("apiVersion", api_version), ("kind", kind)] {
        let given = fields.entry(field).or_insert_with(|| expected.into());
        if given != expected {
            return Err(format!("{field} is {given}, expected {expected:?}"));
        }
    }
    let metadata = fields.entry("metadata").or_insert_with(|| json!({}));
    if !metadata.is_object() {
        return Err(format!("the metadata of a {kind} must be a JSON object"));
    }
    Ok(object)
}

/// Adds the controller `reference` to a child's `metadata`, and defaults its name and namespace.
fn adopt(
    metadata: &mut Value,
    has_cluster_scope: bool,
    reference: Value,
    owner_namespace: Option<&str>,
) -> Result<(), String> {
    if text(&reference, "uid").is_none() {
        return Err("the owner has no UID; read it from the API or a cache".to_owned());
    }
    if let Some(namespace) = owner_namespace {
        let is_elsewhere = text(metadata, "namespace").is_some_and(|n| n != namespace);
        if has_cluster_scope || is_elsewhere {
            return Err(format!("it must be in the namespace {namespace}"));
        }
        metadata["namespace"] = namespace.into();
    }
    if text(metadata, "name").is_none() {
        if text(metadata, "generateName").is_some() {
            return Err("an applied object needs a fixed name, not generateName".to_owned());
        }
        metadata["name"] = reference["name"].clone();
    }
    let mut owners = match metadata["ownerReferences"].take() {
        Value::Array(owners) => owners,
        Value::Null => vec![],
        _ => return Err("its ownerReferences must be a list".to_owned()),
    };
    owners.retain(|other| other["uid"] != reference["uid"]);
    owners.push(reference);
    metadata["ownerReferences"] = owners.into();
    Ok(())
}

fn text<'a>(object: &'a Value, field: &str) -> Option<&'a str> {
    object[field].as_str().filter(|text| !text.is_empty())
}
