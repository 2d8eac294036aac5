//! Writes to the API server, for any kind.

use crate::error::{Error, Result};
use kube::{
    Client, Resource, ResourceExt,
    api::{DeleteParams, GetParams, PostParams, Preconditions, PropagationPolicy},
    core::{PartialObjectMeta, Request},
};
use luthier_kube::version_of;
use serde::{Serialize, de::DeserializeOwned};
use std::fmt::Debug;

/// A kind whose type says what it is.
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

/// How often a change is tried again on a fresh copy before the loop's own back-off takes over.
const FRESH_COPIES: usize = 4;

/// Writes objects and tells what became of it.
#[derive(Clone)]
pub(crate) struct Writer {
    client: Client,
}

#[derive(Copy, Clone)]
enum Part {
    Whole,
    Sub(&'static str),
}

impl Writer {
    pub(crate) fn new(client: Client) -> Self {
        Self { client }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Makes `object`; its namespace is the one it names.
    pub(crate) async fn create<K: Kind>(&self, object: &K) -> Result<K> {
        self.post(object).await
    }

    /// The same for those who need to know no more than what it was called.
    pub(crate) async fn create_plain<K: Kind>(&self, object: &K) -> Result<PartialObjectMeta> {
        self.post(object).await
    }

    async fn post<K: Kind, T: DeserializeOwned>(&self, object: &K) -> Result<T> {
        let name = || subject(object);
        let body =
            serde_json::to_vec(object).expect("API objects are written as JSON all the time");
        let request = requests::<K>(object.namespace().as_deref())
            .create(&post_params(), body)
            .map_err(|e| Error::api("create", name(), kube::Error::BuildRequest(e)))?;
        let answer = self.client.request(request).await;
        answer.map_err(|e| Error::api("create", name(), e))
    }

    /// What the API server has now under the name of `known`; nothing if that is another object or none.
    pub(crate) async fn fresh<K: Kind>(&self, known: &K) -> Result<Option<K>> {
        let now = self
            .get::<K>(known.namespace().as_deref(), &known.name_any())
            .await?;
        Ok(now.filter(|k| k.meta().uid == known.meta().uid))
    }

    /// Checks with the API server that `cached` still exists, is not being deleted, and has the
    /// same generation.
    ///
    /// # Errors
    /// A conflict if not. The cache then has an event to come, which starts a new reconcile.
    pub(crate) async fn confirm<K: Kind>(&self, cached: &K) -> Result<()> {
        let live = self.fresh(cached).await?;
        match live.as_ref().map(Resource::meta) {
            Some(m)
                if m.deletion_timestamp.is_none() && m.generation == cached.meta().generation =>
            {
                Ok(())
            }
            _ => Err(Error::conflict("reconcile", subject(cached))),
        }
    }

    /// What the API server has now under this name.
    pub(crate) async fn get<K: Kind>(
        &self,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<Option<K>> {
        let request = requests::<K>(namespace)
            .get(name, &GetParams::default())
            .map_err(|e| Error::api("read", name, kube::Error::BuildRequest(e)))?;
        match self.client.request(request).await {
            Ok(k) => Ok(Some(k)),
            Err(kube::Error::Api(s)) if s.code == 404 => Ok(None),
            Err(e) => Err(Error::api("read", format!("{} {name}", K::kind(&())), e)),
        }
    }

    /// Changes an object. `change` is given the copy of the cache and, if that is old, fresh ones; it answers whether
    /// what was decided still holds for the copy.
    pub(crate) async fn amend<K: Kind>(
        &self,
        cached: &K,
        change: impl Fn(&mut K) -> bool,
    ) -> Result<K> {
        self.put(cached, Part::Whole, change).await
    }

    /// Changes the status of an object, and of its metadata what a status may change, in the same way.
    pub(crate) async fn amend_status<K: Kind>(
        &self,
        cached: &K,
        change: impl Fn(&mut K),
    ) -> Result<K> {
        self.amend_part(cached, "status", change).await
    }

    /// Changes the status if `change` answers that what was decided still holds.
    pub(crate) async fn amend_status_if<K: Kind>(
        &self,
        cached: &K,
        change: impl Fn(&mut K) -> bool,
    ) -> Result<K> {
        self.put(cached, Part::Sub("status"), change).await
    }

    /// Changes what a subresource of the object may change, in the same way.
    pub(crate) async fn amend_part<K: Kind>(
        &self,
        cached: &K,
        part: &'static str,
        change: impl Fn(&mut K),
    ) -> Result<K> {
        self.put(cached, Part::Sub(part), |k| {
            change(k);
            true
        })
        .await
    }

    async fn put<K: Kind>(
        &self,
        cached: &K,
        part: Part,
        change: impl Fn(&mut K) -> bool,
    ) -> Result<K> {
        let mut copy = cached.clone();
        for left in (0..FRESH_COPIES).rev() {
            if !change(&mut copy) {
                return Err(Error::conflict("update", subject(cached)));
            }
            match self.put_once(&copy, part).await {
                Err(e) if e.has_code(409) && left > 0 => match self.fresh(cached).await? {
                    Some(k) => copy = k,
                    None => return Err(Error::conflict("update", subject(cached))),
                },
                result => return result,
            }
        }
        Err(Error::conflict("update", subject(cached)))
    }

    async fn put_once<K: Kind>(&self, object: &K, part: Part) -> Result<K> {
        let body =
            serde_json::to_vec(object).expect("API objects are written as JSON all the time");
        let at = requests::<K>(object.namespace().as_deref());
        let (name, params) = (object.name_any(), post_params());
        let request = match part {
            Part::Whole => at.replace(&name, &params, body),
            Part::Sub(s) => at.replace_subresource(s, &name, &params, body),
        }
        .map_err(|e| Error::api("update", subject(object), kube::Error::BuildRequest(e)))?;
        let response = self.client.request(request).await;
        response.map_err(|e| Error::api("update", subject(object), e))
    }

    /// Deletes exactly this object. One that is gone, or replaced by another of its name, is no error.
    ///
    /// Returns the version at which it began to go, or 0 if it went at once.
    pub(crate) async fn delete<K: Kind>(&self, object: &K, how: Delete) -> Result<u64> {
        self.delete_at(object, None, how).await
    }

    /// Like [`delete`](Self::delete), but leaves an object alone that changed since it was read.
    pub(crate) async fn delete_unchanged<K: Kind>(&self, object: &K, how: Delete) -> Result<u64> {
        self.delete_at(object, object.resource_version(), how).await
    }

    async fn delete_at<K: Kind>(
        &self,
        object: &K,
        resource_version: Option<String>,
        how: Delete,
    ) -> Result<u64> {
        let params = DeleteParams {
            grace_period_seconds: how.grace,
            propagation_policy: how.dependents,
            preconditions: Some(Preconditions {
                uid: object.meta().uid.clone(),
                resource_version,
            }),
            ..Default::default()
        };
        let request = requests::<K>(object.namespace().as_deref())
            .delete(&object.name_any(), &params)
            .map_err(|e| Error::api("delete", subject(object), kube::Error::BuildRequest(e)))?;
        let answer = self
            .client
            .request_status::<PartialObjectMeta>(request)
            .await;
        match answer {
            Ok(ends) => Ok(ends.left().map_or(0, |e| version_of(&e))),
            Err(kube::Error::Api(s))
                if s.code == 404 || (s.code == 409 && s.reason == "Conflict") =>
            {
                Ok(0)
            }
            Err(e) => Err(Error::api("delete", subject(object), e)),
        }
    }
}

/// How an object is deleted. The default leaves all to the kind.
#[derive(Clone, Debug, Default)]
pub(crate) struct Delete {
    /// Seconds that a pod may take.
    pub(crate) grace: Option<u32>,
    /// What becomes of the objects it owns.
    pub(crate) dependents: Option<PropagationPolicy>,
}

fn post_params() -> PostParams {
    PostParams {
        field_manager: Some(FIELD_MANAGER.into()),
        dry_run: false,
    }
}

fn requests<K: Kind>(namespace: Option<&str>) -> Request {
    Request::new(K::url_path(&(), namespace))
}

/// `Pod ns/name`, for messages.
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
