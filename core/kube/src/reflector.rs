//! The list-and-watch loop that fills an informer's cache.
//!
//! The loop is compiled once for all kinds: it passes objects to a [`Sink`] as JSON text.

use crate::{ApiError, ObjectKey, informer::Kept, key_of, version_of};
use futures::{AsyncBufReadExt, StreamExt};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{APIResourceList, ListMeta};
use kube::{
    Client, Error, Resource,
    api::{ListParams, WatchParams},
    core::{Request, Status, watch::Bookmark},
};
use luthier_core::{Cache, Shared};
use luthier_env::{Env, Task};
use serde::Deserialize;
use serde_json::{Value, value::RawValue};
use std::{
    collections::BTreeSet,
    io::ErrorKind,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

const PAGE_OBJECTS: u32 = 500;
/// With the back-off, the first warning comes after about 5 s, and the next ones every 5 minutes.
const FIRST_WARNING_FAILURES: u32 = 5;
const FAILURES_PER_WARNING: u32 = 25;

/// A cache, as the reflector writes it. `put` returns the object's key and version.
pub(crate) trait Sink: Send + Sync {
    fn put(&self, json: &str) -> serde_json::Result<(ObjectKey, u64)>;
    fn remove(&self, key: &ObjectKey);
    /// Drops every object but `keys`, and marks the cache as synced.
    fn complete(&self, keys: &BTreeSet<ObjectKey>);
    fn advance(&self, version: u64);
}

impl<K: Kept> Sink for Shared<ObjectKey, K> {
    fn put(&self, json: &str) -> serde_json::Result<(ObjectKey, u64)> {
        let mut object: K = serde_json::from_str(json)?;
        object.meta_mut().managed_fields = None;
        let (key, version) = (key_of(&object), version_of(&object));
        // After a relist most objects are unchanged, and must not trigger a reconcile.
        let old = self.get(&key);
        if old.is_none_or(|old| old.meta().resource_version != object.meta().resource_version) {
            Shared::put(self, key.clone(), object);
        }
        Ok((key, version))
    }

    fn remove(&self, key: &ObjectKey) {
        Shared::remove(self, key);
    }

    fn complete(&self, keys: &BTreeSet<ObjectKey>) {
        self.retain(keys);
        self.set_synced();
    }

    fn advance(&self, version: u64) {
        Shared::advance(self, version);
    }
}

/// The objects of one resource that the selectors match, in all namespaces.
pub(crate) struct Collection {
    requests: Request,
    metadata_only: bool,
    fields: Option<String>,
    labels: Option<String>,
}

impl Collection {
    /// An empty selector matches every object.
    pub(crate) fn of<K: Resource>(kind: &K::DynamicType, fields: &str, labels: &str) -> Self {
        let selector = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        Self {
            requests: Request::new(K::url_path(kind, None)),
            metadata_only: K::metadata_api(),
            fields: selector(fields),
            labels: selector(labels),
        }
    }

    fn list(&self, continue_token: Option<String>) -> Result<http::Request<Vec<u8>>, Error> {
        let params = ListParams {
            label_selector: self.labels.clone(),
            field_selector: self.fields.clone(),
            limit: Some(PAGE_OBJECTS),
            continue_token,
            ..ListParams::default()
        };
        let request = if self.metadata_only {
            self.requests.list_metadata(&params)
        } else {
            self.requests.list(&params)
        };
        let mut request = request.map_err(Error::BuildRequest)?;
        request.extensions_mut().insert("list");
        Ok(request)
    }

    /// Without a version, the watch begins with an event for each object.
    fn watch(&self, version: Option<&str>) -> Result<http::Request<Vec<u8>>, Error> {
        let mut params = WatchParams {
            label_selector: self.labels.clone(),
            field_selector: self.fields.clone(),
            ..WatchParams::default()
        };
        if version.is_none() {
            params = params.initial_events();
        }
        let version = version.unwrap_or_default();
        let request = if self.metadata_only {
            self.requests.watch_metadata(&params, version)
        } else {
            self.requests.watch(&params, version)
        };
        let mut request = request.map_err(Error::BuildRequest)?;
        request.extensions_mut().insert("watch");
        // kube's gzip layer decodes only the first member of a stream.
        let identity = http::HeaderValue::from_static("identity");
        let headers = request.headers_mut();
        headers.insert(http::header::ACCEPT_ENCODING, identity);
        Ok(request)
    }
}

pub(crate) struct Reflector {
    pub(crate) env: Env,
    pub(crate) client: Client,
    pub(crate) collection: Collection,
    pub(crate) cache: Arc<dyn Sink>,
    /// Whether a resource that is not served counts as empty.
    pub(crate) optional: Arc<AtomicBool>,
    pub(crate) name: String,
}

/// The reason for which a watch ended without an error.
enum End {
    /// The next watch continues from the last version.
    Resume,
    /// The version was compacted, so everything is read again.
    Expired,
    /// The server does not support `sendInitialEvents`.
    NoInitialEvents,
}

#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum EventType {
    Added,
    Modified,
    Deleted,
    Bookmark,
    Error,
}

#[derive(Deserialize)]
struct Event<'a> {
    r#type: EventType,
    #[serde(borrow)]
    object: &'a RawValue,
}

#[derive(Deserialize)]
struct Page<'a> {
    #[serde(default)]
    metadata: ListMeta,
    #[serde(borrow)]
    items: Option<Vec<&'a RawValue>>,
}

impl Reflector {
    pub(crate) fn spawn(self) -> Task<()> {
        let env = self.env.clone();
        env.spawn(format!("watch {}", self.name), self.run())
    }

    async fn run(self) {
        let mut rng = self.env.rng(&self.name);
        let mut version: Option<String> = None;
        let mut streaming = true;
        let mut failures = 0u32;
        loop {
            let end = if version.is_some() || streaming {
                self.watch(&mut version).await
            } else {
                // A list does not reset the back-off: the watch after it may be what keeps failing.
                match self.list().await {
                    Ok(listed) => {
                        version = Some(listed);
                        continue;
                    }
                    Err(e) => Err(e),
                }
            };
            match end {
                Ok(End::Resume) => failures = 0,
                Ok(End::Expired) => version = None,
                Ok(End::NoInitialEvents) => streaming = false,
                Err(e) => {
                    failures = failures.wrapping_add(1);
                    if self.optional.load(Relaxed) && self.is_unserved().await {
                        version = None;
                        self.cache.complete(&BTreeSet::new());
                    } else if failures % FAILURES_PER_WARNING == FIRST_WARNING_FAILURES {
                        tracing::warn!(watch = self.name, failures, "watch keeps failing: {e}");
                    } else {
                        tracing::debug!(watch = self.name, failures, "watch failed: {e}");
                    }
                    let longest = Duration::from_millis(250 << failures.min(6));
                    let wait = longest.mul_f64(0.5 + rng.unit() / 2.0);
                    self.env.sleep(wait).await;
                }
            }
        }
    }

    /// Uses discovery, because a request for an unknown resource may get 403 rather than 404.
    async fn is_unserved(&self) -> bool {
        let path = &self.collection.requests.url_path;
        let (group, plural) = path.rsplit_once('/').unwrap_or_default();
        let Ok(request) = http::Request::get(group).body(vec![]) else {
            return false;
        };
        match self.client.request::<APIResourceList>(request).await {
            Ok(served) => served.resources.iter().all(|r| r.name != plural),
            Err(e) => e.is_not_found(),
        }
    }

    async fn watch(&self, version: &mut Option<String>) -> Result<End, Error> {
        let initial = version.is_none();
        let request = self.collection.watch(version.as_deref())?;
        let body = match self.client.request_stream(request).await {
            Ok(body) => body,
            Err(e)
                if initial
                    && matches!(e.status(), Some(400 | 403 | 422))
                    && e.reason() != "Forbidden" =>
            {
                return Ok(End::NoInitialEvents);
            }
            Err(e) if e.status() == Some(410) => return Ok(End::Expired),
            Err(e) => return Err(e),
        };
        let mut lines = std::pin::pin!(body.lines());
        let begun = self.env.now();
        let mut initial_keys = initial.then(BTreeSet::new);
        while let Some(line) = lines.next().await {
            let line = match line {
                Ok(line) => line,
                Err(e) if matches!(e.kind(), ErrorKind::TimedOut | ErrorKind::UnexpectedEof) => {
                    break;
                }
                Err(e) => return Err(Error::ReadEvents(e)),
            };
            let event = match serde_json::from_str::<Event>(&line) {
                Ok(event) => event,
                // An empty line, or the last one of a stream that was cut off.
                Err(e) if e.is_eof() => continue,
                Err(e) => return Err(Error::SerdeError(e)),
            };
            if let EventType::Error = event.r#type {
                let status: Box<Status> =
                    serde_json::from_str(event.object.get()).map_err(Error::SerdeError)?;
                return match status.code {
                    410 => Ok(End::Expired),
                    _ => Err(Error::Api(status)),
                };
            }
            let at = self.apply(&event, &mut initial_keys);
            let at = at.map_err(Error::SerdeError)?;
            if initial_keys.is_none() && at > 0 {
                *version = Some(at.to_string());
                self.cache.advance(at);
            }
        }
        if initial_keys.is_some() {
            return Err(Error::Service(
                "the watch ended before its initial events".into(),
            ));
        }
        // A server that is shutting down closes every watch at once; retrying at once would spin.
        if self.env.now() - begun < Duration::from_secs(1) {
            return Err(Error::Service("the watch ended at once".into()));
        }
        Ok(End::Resume)
    }

    /// Applies an event to the cache and returns its version. `initial_keys` collects the keys
    /// until the initial events end, and is `None` afterwards.
    fn apply(
        &self,
        event: &Event,
        initial_keys: &mut Option<BTreeSet<ObjectKey>>,
    ) -> serde_json::Result<u64> {
        let json = event.object.get();
        match event.r#type {
            EventType::Added | EventType::Modified => {
                let (key, version) = self.put(json)?;
                if let Some(keys) = initial_keys {
                    keys.insert(key);
                }
                Ok(version)
            }
            EventType::Deleted => {
                let (key, version) = identify(json)?;
                self.cache.remove(&key);
                if let Some(keys) = initial_keys {
                    keys.remove(&key);
                }
                Ok(version)
            }
            EventType::Bookmark => {
                let mark = serde_json::from_str::<Bookmark>(json)?.metadata;
                if mark.annotations.contains_key("k8s.io/initial-events-end")
                    && let Some(keys) = initial_keys.take()
                {
                    self.cache.complete(&keys);
                }
                Ok(mark.resource_version.parse().unwrap_or(0))
            }
            EventType::Error => Ok(0),
        }
    }

    /// Stores an object. One that cannot be decoded must not stop the watch for all others: the
    /// cache keeps its previous version, if there is one.
    fn put(&self, json: &str) -> serde_json::Result<(ObjectKey, u64)> {
        let stored = self.cache.put(json);
        let stored = stored.or_else(|_| self.cache.put(&with_transition_times(json)?));
        stored.or_else(|error| {
            let (key, version) = identify(json)?;
            tracing::warn!(
                watch = self.name,
                "skipped {key}: cannot decode it: {error}"
            );
            Ok((key, version))
        })
    }

    /// Fills the cache from a list, and returns its version.
    async fn list(&self) -> Result<String, Error> {
        let mut keys = BTreeSet::new();
        let mut continue_token = None;
        loop {
            let request = self.collection.list(continue_token)?;
            let text = self.client.request_text(request).await?;
            let page: Page = serde_json::from_str(&text).map_err(Error::SerdeError)?;
            for item in page.items.into_iter().flatten() {
                keys.insert(self.put(item.get()).map_err(Error::SerdeError)?.0);
            }
            continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if continue_token.is_none() {
                let listed = page.metadata.resource_version.unwrap_or_default();
                self.cache.complete(&keys);
                self.cache.advance(listed.parse().unwrap_or(0));
                return Ok(listed);
            }
        }
    }
}

/// Returns an object's key and version, without decoding anything else of it.
fn identify(json: &str) -> serde_json::Result<(ObjectKey, u64)> {
    #[derive(Deserialize)]
    struct Object {
        metadata: Metadata,
    }
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "camelCase")]
    struct Metadata {
        namespace: String,
        name: String,
        resource_version: String,
    }
    let metadata = serde_json::from_str::<Object>(json)?.metadata;
    let version = metadata.resource_version.parse().unwrap_or(0);
    Ok((ObjectKey::new(metadata.namespace, metadata.name), version))
}

/// Gives Go's zero time to status conditions without a `lastTransitionTime`. Kubernetes stores such
/// conditions, and k8s-openapi's `Condition` requires the field.
fn with_transition_times(json: &str) -> serde_json::Result<String> {
    let mut object: Value = serde_json::from_str(json)?;
    let conditions = object.pointer_mut("/status/conditions");
    for condition in conditions
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
    {
        if condition.is_object() && condition["lastTransitionTime"].is_null() {
            condition["lastTransitionTime"] = "0001-01-01T00:00:00Z".into();
        }
    }
    Ok(object.to_string())
}

#[cfg(test)]
mod tests {
    use crate::{Informers, ObjectKey};
    use k8s_openapi::api::core::v1::Service;
    use luthier_env::Env;
    use serde_json::{Value, json};
    use std::{convert::Infallible, time::Duration};

    fn event(kind: &str, name: &str, version: u64, mut object: Value) -> String {
        let version = version.to_string();
        object["metadata"] = json!({ "namespace": "a", "name": name, "resourceVersion": version });
        format!("{}\n", json!({ "type": kind, "object": object }))
    }

    #[tokio::test(start_paused = true)]
    async fn undecodable_object_does_not_stop_the_watch() {
        let broken = || json!({ "spec": { "ports": "none" } });
        let condition = json!({ "type": "A", "status": "True", "lastTransitionTime": null });
        let end = json!({ "resourceVersion": "3", "annotations": { "k8s.io/initial-events-end": "true" } });
        let end = json!({ "apiVersion": "v1", "kind": "Service", "metadata": end });
        let events = [
            event("ADDED", "kept", 1, json!({})),
            event("ADDED", "deleted", 2, json!({})),
            event("ADDED", "never", 3, broken()),
            format!("{}\n", json!({ "type": "BOOKMARK", "object": end })),
            event("MODIFIED", "kept", 4, broken()),
            event("DELETED", "deleted", 5, broken()),
            event(
                "ADDED",
                "no-time",
                6,
                json!({ "status": { "conditions": [condition] } }),
            ),
        ]
        .concat();
        let server = tower::service_fn(move |_| {
            let body = kube::client::Body::from(events.clone().into_bytes());
            async { Ok::<_, Infallible>(http::Response::new(body)) }
        });
        let env = Env::simulated(1);
        let informers = Informers::new(env.clone(), kube::Client::new(server, "a"));
        let services = informers.all::<Service>();
        env.sleep(Duration::from_millis(10)).await;

        let version = |name| {
            let service = services.get(&ObjectKey::new("a", name))?;
            Some(crate::version_of(&*service))
        };
        let versions = ["kept", "deleted", "never", "no-time"].map(version);
        assert_eq!(versions, [Some(1), None, None, Some(6)]);
    }
}
