//! Typed requests to the API server, with retries on conflict. Each write is logged at `debug`
//! with its reason.

mod changes;
mod merge_patch;
mod response;

use crate::{
    accounts::MissingVerbs,
    error::{Error, Result},
    json,
};
use kube::{
    Client, Resource, ResourceExt,
    api::{
        DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams, Preconditions,
        PropagationPolicy,
    },
    core::{ObjectList, Request},
};
use luthier_kube::TrimmedPod;
use response::Response;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::{any::TypeId, fmt::Debug};

/// A Kubernetes resource type whose group, version and kind are known at compile time.
pub(crate) trait Kind:
    Resource<DynamicType = ()> + Serialize + DeserializeOwned + Clone + Debug + Send + Sync + 'static
{
}
impl<T> Kind for T where
    T: Resource<DynamicType = ()>
        + Serialize
        + DeserializeOwned
        + Clone
        + Debug
        + Send
        + Sync
        + 'static
{
}

/// The name under which `metadata.managedFields` records the controllers' writes.
pub(crate) const FIELD_MANAGER: &str = "kube-controller-manager";

/// The maximum number of attempts at an update that conflicts. After that the controller's backoff
/// applies.
const MAX_UPDATE_ATTEMPTS: usize = 4;

/// The logged reason of a status update.
const STALE_STATUS: &str = "the status differs from what was observed";

/// A client for writes and for reads that bypass the caches.
#[derive(Clone)]
pub(crate) struct Writer {
    client: Client,
    manager: Client,
    missing: MissingVerbs,
}

#[derive(Copy, Clone)]
enum Target {
    Object,
    Subresource(&'static str),
}

impl Writer {
    pub(crate) fn new(client: Client) -> Self {
        Self::for_account(client.clone(), client, MissingVerbs::default())
    }

    /// Creates a writer that stays within a role. It patches what it may not update, and lists as
    /// `manager` what it may not get.
    pub(crate) fn for_account(client: Client, manager: Client, missing: MissingVerbs) -> Self {
        Self {
            client,
            manager,
            missing,
        }
    }

    /// Returns the controller manager's client, which may list everything that the caches hold.
    pub(crate) fn manager(&self) -> &Client {
        &self.manager
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Creates `object` in the namespace that its metadata names.
    pub(crate) async fn create<K: Kind>(&self, object: &K, reason: &str) -> Result<K> {
        let body = json::to_bytes(object);
        self.post(object, body, reason).await?.object(object)
    }

    /// Like [`create`](Self::create), but decodes only the resourceVersion of the response.
    pub(crate) async fn create_returning_version<K: Kind>(
        &self,
        object: &K,
        reason: &str,
    ) -> Result<u64> {
        self.create_encoded(object, json::to_bytes(object), reason)
            .await
    }

    /// Creates the object in `body`, which has the name and namespace of `object`. Returns its
    /// resourceVersion.
    pub(crate) async fn create_encoded<K: Kind>(
        &self,
        object: &K,
        body: Vec<u8>,
        reason: &str,
    ) -> Result<u64> {
        self.post(object, body, reason).await?.version(object)
    }

    async fn post<K: Kind>(&self, object: &K, body: Vec<u8>, reason: &str) -> Result<Response> {
        let name = || subject(object);
        tracing::debug!(object = name(), reason, "creating");

        let request = requests::<K>(object.namespace().as_deref())
            .create(&post_params(), body)
            .map_err(|e| Error::api("create", name(), kube::Error::BuildRequest(e)))?;
        let text = self.client.request_text(request).await;
        let text = text.map_err(|e| Error::api("create", name(), e))?;
        Ok(Response::new("create", text))
    }

    /// Reads the current version of `cached` from the API server. Returns `None` if it was deleted
    /// or replaced by an object with another UID.
    pub(crate) async fn get_live<K: Kind>(&self, cached: &K) -> Result<Option<K>> {
        let live = self
            .get::<K>(cached.namespace().as_deref(), &cached.name_any())
            .await?;
        Ok(live.filter(|k| k.meta().uid == cached.meta().uid))
    }

    /// Checks with the API server that `cached` still exists, is not being deleted, and has the
    /// same generation.
    ///
    /// # Errors
    /// A conflict otherwise. The cache will then receive an event, which starts a new reconcile.
    pub(crate) async fn confirm<K: Kind>(&self, cached: &K) -> Result<()> {
        let live = self.get_live(cached).await?;
        match live.as_ref().map(Resource::meta) {
            Some(m)
                if m.deletion_timestamp.is_none() && m.generation == cached.meta().generation =>
            {
                Ok(())
            }
            _ => Err(Error::conflict("reconcile", subject(cached))),
        }
    }

    /// Reads an object from the API server by name. Returns `None` if it does not exist.
    pub(crate) async fn get<K: Kind>(
        &self,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<Option<K>> {
        if self.missing.get.contains(&&*K::plural(&())) {
            let found = self.list_one(namespace, name).await;
            return found.map_err(|e| Error::api("read", format!("{} {name}", K::kind(&())), e));
        }
        let request = requests::<K>(namespace)
            .get(name, &GetParams::default())
            .map_err(|e| Error::api("read", name, kube::Error::BuildRequest(e)))?;
        match self.client.request(request).await {
            Ok(k) => Ok(Some(k)),
            Err(kube::Error::Api(s)) if s.code == 404 => Ok(None),
            Err(e) => Err(Error::api("read", format!("{} {name}", K::kind(&())), e)),
        }
    }

    /// Reads an object by a list without a resourceVersion, which is as consistent as a get.
    async fn list_one<K: Kind>(
        &self,
        namespace: Option<&str>,
        name: &str,
    ) -> kube::Result<Option<K>> {
        // The name may come from an annotation or a certificate, and must not add a requirement.
        let name = name
            .replace('\\', r"\\")
            .replace(',', r"\,")
            .replace('=', r"\=");
        let params = ListParams::default().fields(&format!("metadata.name={name}"));
        let request = requests::<K>(namespace).list(&params);
        let request = request.map_err(kube::Error::BuildRequest)?;
        let mut list: ObjectList<K> = self.manager.request(request).await?;
        Ok(list.items.pop())
    }

    /// Updates an object. `change` is applied to a copy of `cached` and, after each conflict, to
    /// the current version. It returns whether the update still applies. If not, the result is a
    /// conflict.
    pub(crate) async fn update<K: Kind>(
        &self,
        cached: &K,
        reason: &str,
        change: impl Fn(&mut K) -> bool + Sync,
    ) -> Result<K> {
        let response = self.put(cached, Target::Object, reason, &change).await?;
        response.object(cached)
    }

    /// Like [`update`](Self::update), but decodes only the resourceVersion of the response.
    pub(crate) async fn update_returning_version<K: Kind>(
        &self,
        cached: &K,
        reason: &str,
        change: impl Fn(&mut K) -> bool + Sync,
    ) -> Result<u64> {
        let response = self.put(cached, Target::Object, reason, &change).await?;
        response.version(cached)
    }

    /// Updates an object through its `status` subresource, with the retries of
    /// [`update`](Self::update).
    pub(crate) async fn update_status<K: Kind>(
        &self,
        cached: &K,
        change: impl Fn(&mut K) + Sync,
    ) -> Result<K> {
        self.update_subresource(cached, "status", STALE_STATUS, change)
            .await
    }

    /// Updates the status, provided that `change` returns `true`.
    pub(crate) async fn update_status_if<K: Kind>(
        &self,
        cached: &K,
        change: impl Fn(&mut K) -> bool + Sync,
    ) -> Result<K> {
        let target = Target::Subresource("status");
        let response = self.put(cached, target, STALE_STATUS, &change).await?;
        response.object(cached)
    }

    /// Like [`update_status_if`](Self::update_status_if), but decodes only the resourceVersion of
    /// the response.
    pub(crate) async fn update_status_returning_version<K: Kind>(
        &self,
        cached: &K,
        change: impl Fn(&mut K) -> bool + Sync,
    ) -> Result<u64> {
        let target = Target::Subresource("status");
        let response = self.put(cached, target, STALE_STATUS, &change).await?;
        response.version(cached)
    }

    /// Updates an object through a subresource, with the retries of [`update`](Self::update).
    pub(crate) async fn update_subresource<K: Kind>(
        &self,
        cached: &K,
        target: &'static str,
        reason: &str,
        change: impl Fn(&mut K) + Sync,
    ) -> Result<K> {
        self.put(cached, Target::Subresource(target), reason, &|k| {
            change(k);
            true
        })
        .await?
        .object(cached)
    }

    /// `change` is a trait object, so that this is compiled once for a kind, not for each caller.
    async fn put<K: Kind>(
        &self,
        cached: &K,
        target: Target,
        reason: &str,
        change: &(dyn Fn(&mut K) -> bool + Sync),
    ) -> Result<Response> {
        // A PUT would erase the fields that a trimmed pod lacks.
        let must_patch = is_trimmed::<K>() || self.missing.update.contains(&&*K::plural(&()));
        let mut copy = cached.clone();
        for left in (0..MAX_UPDATE_ATTEMPTS).rev() {
            let base = must_patch.then(|| value_of(&copy)).transpose()?;
            let logged = tracing::enabled!(tracing::Level::DEBUG)
                .then(|| value_of(&copy))
                .transpose()?;
            if !change(&mut copy) {
                return Err(Error::conflict("update", subject(cached)));
            }
            if let Some(old) = logged {
                let fields = changes::changed_fields(&old, &value_of(&copy)?);
                tracing::debug!(object = subject(cached), reason, fields, "updating");
            }

            match self.put_once(&copy, base, target).await {
                Err(e) if e.has_code(409) && left > 0 => match self.get_live(cached).await? {
                    Some(k) => copy = k,
                    None => return Err(Error::conflict("update", subject(cached))),
                },
                result => return result,
            }
        }
        Err(Error::conflict("update", subject(cached)))
    }

    /// Replaces an object or, given the version that it was made from, sends an equivalent patch.
    async fn put_once<K: Kind>(
        &self,
        object: &K,
        base: Option<Value>,
        target: Target,
    ) -> Result<Response> {
        let at = requests::<K>(object.namespace().as_deref());
        let name = object.name_any();
        let request = if let Some(base) = base {
            let patch = merge_patch::conditional(&base, &value_of(object)?);
            if is_trimmed::<K>()
                && let Some(field) = TrimmedPod::field_erased_by(&patch)
            {
                let why = format!("the patch would erase the uncached part of {field}");
                return Err(Error::invalid("update", subject(object), why));
            }

            let patch = Patch::Merge(patch);
            match target {
                Target::Object => at.patch(&name, &patch_params(), &patch),
                Target::Subresource(s) => at.patch_subresource(s, &name, &patch_params(), &patch),
            }
        } else {
            let body = json::to_bytes(object);
            match target {
                Target::Object => at.replace(&name, &post_params(), body),
                Target::Subresource(s) => at.replace_subresource(s, &name, &post_params(), body),
            }
        };

        let request = request
            .map_err(|e| Error::api("update", subject(object), kube::Error::BuildRequest(e)))?;
        let text = self.client.request_text(request).await;
        let text = text.map_err(|e| Error::api("update", subject(object), e))?;
        Ok(Response::new("update", text))
    }

    /// Deletes an object, with its UID as a precondition. Succeeds if it is already deleted or
    /// replaced.
    ///
    /// Returns the resourceVersion of the terminating object, or 0 if the response has none because
    /// the object is gone.
    pub(crate) async fn delete<K: Kind>(
        &self,
        object: &K,
        options: DeleteOptions<'_>,
    ) -> Result<u64> {
        self.delete_at(object, None, options).await
    }

    /// Like [`delete`](Self::delete), but does nothing if the object has changed since it was read.
    pub(crate) async fn delete_unchanged<K: Kind>(
        &self,
        object: &K,
        options: DeleteOptions<'_>,
    ) -> Result<u64> {
        self.delete_at(object, object.resource_version(), options)
            .await
    }

    async fn delete_at<K: Kind>(
        &self,
        object: &K,
        resource_version: Option<String>,
        options: DeleteOptions<'_>,
    ) -> Result<u64> {
        tracing::debug!(
            object = subject(object),
            reason = options.reason,
            "deleting"
        );
        let params = DeleteParams {
            grace_period_seconds: options.grace_period_seconds,
            propagation_policy: options.propagation_policy,
            preconditions: Some(Preconditions {
                uid: object.meta().uid.clone(),
                resource_version,
            }),
            ..Default::default()
        };
        let request = requests::<K>(object.namespace().as_deref())
            .delete(&object.name_any(), &params)
            .map_err(|e| Error::api("delete", subject(object), kube::Error::BuildRequest(e)))?;
        match self.client.request_text(request).await {
            Ok(text) => Response::new("delete", text).version(object),
            Err(kube::Error::Api(s))
                if s.code == 404 || (s.code == 409 && s.reason == "Conflict") =>
            {
                Ok(0)
            }
            Err(e) => Err(Error::api("delete", subject(object), e)),
        }
    }
}

/// The options of a deletion. Unset fields take the kind's defaults.
#[derive(Clone, Debug)]
pub(crate) struct DeleteOptions<'a> {
    /// The reason for the log.
    pub(crate) reason: &'a str,
    /// The grace period of a pod, in seconds.
    pub(crate) grace_period_seconds: Option<u32>,
    /// The propagation policy for the object's dependents.
    pub(crate) propagation_policy: Option<PropagationPolicy>,
}

impl<'a> DeleteOptions<'a> {
    pub(crate) fn because(reason: &'a str) -> Self {
        Self {
            reason,
            grace_period_seconds: None,
            propagation_policy: None,
        }
    }
}

pub(crate) fn post_params() -> PostParams {
    PostParams {
        field_manager: Some(FIELD_MANAGER.into()),
        dry_run: false,
    }
}

/// Returns the parameters of a controller's patch.
pub(crate) fn patch_params() -> PatchParams {
    PatchParams {
        field_manager: Some(FIELD_MANAGER.into()),
        ..Default::default()
    }
}

fn is_trimmed<K: Kind>() -> bool {
    TypeId::of::<K>() == TypeId::of::<TrimmedPod>()
}

fn value_of<K: Kind>(object: &K) -> Result<Value> {
    json::to_value(object)
        .map_err(|e| Error::api("update", subject(object), kube::Error::SerdeError(e)))
}

fn requests<K: Kind>(namespace: Option<&str>) -> Request {
    Request::new(K::url_path(&(), namespace))
}

/// Formats an object for messages, as in `Pod ns/name`.
pub(crate) fn subject<K: Kind>(object: &K) -> String {
    let meta = object.meta();
    let name = meta
        .name
        .as_deref()
        .or(meta.generate_name.as_deref())
        .unwrap_or("");
    match &meta.namespace {
        Some(ns) => format!("{} {ns}/{name}", K::kind(&())),
        None => format!("{} {name}", K::kind(&())),
    }
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Writer")
    }
}
