//! Server-side apply of objects, owned objects and statuses.

use crate::{
    key_of, owned_by,
    requests::{Target, invalid},
    sources::has_cluster_scope,
    version_of,
};
use kube::{Client, Error, Resource};
use luthier_env::Env;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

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
/// # Guarantees
/// The `apply` methods use server-side apply, and take over fields that another manager has set.
/// They are idempotent: a request that changes nothing wakes no watcher.
///
/// # Assumptions
/// Each call gives all the fields that this manager wants on that object or status. Fields that it
/// applied earlier and now omits are removed.
#[derive(Clone)]
pub struct Writer {
    env: Env,
    client: Client,
    manager: Arc<str>,
    /// The UID of an object, and the newest version that a write of its status returned.
    tracked: Option<(String, Arc<AtomicU64>)>,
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
            tracked: None,
        }
    }

    /// Returns the environment: clock, random numbers and tasks.
    pub fn env(&self) -> &Env {
        &self.env
    }

    /// Returns the client, for all other requests.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Creates or updates an object of kind `K`, and returns it as stored. `object` is a `K` or
    /// JSON, and may omit `apiVersion` and `kind`.
    ///
    /// # Errors
    /// Fails if the object has no name, is of another kind, has a namespace that does not fit the
    /// kind's scope, or the request fails.
    pub async fn apply<K>(&self, object: impl Serialize) -> Result<K, Error>
    where
        K: Resource<DynamicType = ()> + DeserializeOwned + 'static,
    {
        self.send(manifest::<K>(object)?).await
    }

    /// Applies `child` like [`apply`](Self::apply), with `owner` as its controller. The child is
    /// deleted with the owner. Its name and namespace default to the owner's.
    ///
    /// # Caveats
    /// An object that already has that name is adopted, so choose names that only this owner uses.
    ///
    /// # Errors
    /// Fails also if the owner has no UID, or is namespaced and the child is not in its namespace:
    /// the garbage collector does not follow such a reference. The server rejects a child that
    /// another manager has given a different controller.
    pub async fn apply_owned<K>(
        &self,
        owner: &(impl Resource<DynamicType = ()> + Sync),
        child: impl Serialize,
    ) -> Result<K, Error>
    where
        K: Resource<DynamicType = ()> + DeserializeOwned + 'static,
    {
        let mut child = manifest::<K>(child)?;
        let reference = json!(owned_by(owner));
        let namespace = owner.meta().namespace.as_deref();
        let metadata = &mut child["metadata"];
        adopt(metadata, has_cluster_scope::<K>(), reference, namespace).map_err(|fault| {
            let (kind, owner) = (K::kind(&()), key_of(owner));
            invalid(format!("{owner} cannot own this {kind}: {fault}"))
        })?;
        self.send(child).await
    }

    /// Sets the status of `object` through its `status` subresource, and returns the object as
    /// stored. `status` is the kind's status type or JSON.
    ///
    /// # Errors
    /// Fails if the object is gone, its name now belongs to another object, its kind has no status
    /// subresource, or the request fails.
    pub async fn apply_status<K>(&self, object: &K, status: impl Serialize) -> Result<K, Error>
    where
        K: Resource<DynamicType = ()> + DeserializeOwned,
    {
        let status = serde_json::to_value(status).map_err(Error::SerdeError)?;
        let meta = object.meta();
        let mut patch = manifest::<K>(json!({ "status": status }))?;
        patch["metadata"]["name"] = json!(meta.name);
        if let Some(uid) = &meta.uid {
            patch["metadata"]["uid"] = json!(uid);
        }
        let kind = K::kind(&());
        tracing::debug!(kind = &*kind, object = ?key_of(object), "applying the status");
        let target = Target::of(&self.client, object);
        let stored = target.apply_status(&self.manager, &patch).await?;
        let stored: K = serde_json::from_str(&stored).map_err(Error::SerdeError)?;
        if let Some((uid, version)) = &self.tracked
            && stored.meta().uid.as_ref() == Some(uid)
        {
            version.fetch_max(version_of(&stored), Relaxed);
        }
        Ok(stored)
    }

    /// Returns a writer that records in `version` its writes to the status of `object`.
    pub(crate) fn tracking(&self, object: &impl Resource, version: Arc<AtomicU64>) -> Self {
        Self {
            tracked: object.meta().uid.clone().map(|uid| (uid, version)),
            ..self.clone()
        }
    }

    async fn send<K>(&self, object: Value) -> Result<K, Error>
    where
        K: Resource<DynamicType = ()> + DeserializeOwned + 'static,
    {
        let (metadata, kind) = (&object["metadata"], K::kind(&()));
        let Some(name) = text(metadata, "name") else {
            return Err(invalid(format!("the {kind} has no metadata.name")));
        };
        let namespace = text(metadata, "namespace");
        if namespace.is_some() == has_cluster_scope::<K>() {
            let fault = match namespace {
                Some(_) => "has cluster scope, and cannot have",
                None => "needs",
            };
            let fault = format!("the {kind} {name} {fault} metadata.namespace");
            return Err(invalid(fault));
        }
        tracing::debug!(kind = &*kind, namespace, name, "applying the object");
        let target = Target::new::<K>(&self.client, namespace, name);
        let stored = target.apply(&self.manager, &object).await?;
        serde_json::from_str(&stored).map_err(Error::SerdeError)
    }
}

/// Returns `object` as a JSON object with `apiVersion`, `kind` and `metadata`.
fn manifest<K: Resource<DynamicType = ()>>(object: impl Serialize) -> Result<Value, Error> {
    let object = serde_json::to_value(object).map_err(Error::SerdeError)?;
    complete(object, &K::api_version(&()), &K::kind(&())).map_err(invalid)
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
