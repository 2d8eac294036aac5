//! Asynchronous recording of Kubernetes events.
//!
//! Source: `k8s.io/client-go/tools/record/event.go`.

mod spam;
#[cfg(test)]
mod tests;

use crate::{
    ApiError, key_of,
    reflector::{describe, with_timeout},
    time,
};
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use kube::{
    Client, Resource,
    api::{Patch, PatchParams, PostParams},
    core::{Request, request},
};
use luthier_env::{Env, Impact, MonotonicTime, Task, lock};
use spam::SpamFilter;
use std::{
    collections::BTreeMap,
    fmt::Debug,
    hash::{DefaultHasher, Hash, Hasher},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::mpsc;

/// Maximum number of queued events. Further events are dropped and counted, so callers never block.
const MAX_QUEUED_EVENTS: usize = 1000;
/// Maximum number of written events remembered for deduplication.
const MAX_REMEMBERED_EVENTS: usize = 4096;
/// Timeout for each write, so that a dead connection does not block later events.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

/// The time for which events are dropped after their namespace has refused one. It is short,
/// because the namespace may be created again.
const TERMINATING_PAUSE: Duration = Duration::from_secs(2);

/// An event recorder, which writes the events that `kubectl describe` shows.
///
/// A repeated event increments the count of the existing one. Clones share one queue. Each event
/// is also logged at `debug`, in the caller's span.
#[derive(Clone, Debug)]
pub struct Recorder {
    env: Env,
    events: mpsc::Sender<Box<PendingEvent>>,
    spam_filter: Option<Arc<Mutex<SpamFilter>>>,
    dropped: Arc<AtomicU64>,
    _writer: Arc<Writer>,
}

#[derive(Debug)]
struct Writer(Task<()>);

impl Drop for Writer {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[derive(Debug, Hash)]
struct PendingEvent {
    /// The namespace of the event, which is `default` for an object that has none.
    namespace: String,
    is_object_namespaced: bool,
    uid: String,
    kind: String,
    name: String,
    api_version: String,
    version: String,
    field: String,
    warning: bool,
    reason: String,
    note: String,
}

impl Recorder {
    /// Creates a recorder whose events have `component` and, unless it is empty, `host` as their
    /// source.
    pub fn new(env: &Env, client: Client, component: &str, host: &str) -> Self {
        let (events, queue) = mpsc::channel(MAX_QUEUED_EVENTS);
        let source = EventSource {
            component: Some(component.to_owned()),
            host: Some(host.to_owned()).filter(|h| !h.is_empty()),
        };
        let task = env.spawn(
            format!("events of {component}"),
            write(env.clone(), client, source, queue),
        );
        Self {
            env: env.clone(),
            events,
            spam_filter: None,
            dropped: Arc::default(),
            _writer: Arc::new(Writer(task)),
        }
    }

    /// Limits the events about one object as Kubernetes' components do: 25 `Normal` and 25
    /// `Warning` ones, then one of each in five minutes. Further ones are only logged.
    ///
    /// Use it in a loop that records an event for each child of a large parent.
    pub fn with_spam_filter(mut self) -> Self {
        self.spam_filter.get_or_insert_default();
        self
    }

    /// Records a `Normal` event. `reason` is a short CamelCase word and `note` a human-readable
    /// message.
    pub fn normal<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        reason: &str,
        note: impl Into<String>,
    ) {
        self.about_kind(object, &(), "", false, reason, note.into());
    }

    /// Records a `Warning` event.
    pub fn warning<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        reason: &str,
        note: impl Into<String>,
    ) {
        self.about_kind(object, &(), "", true, reason, note.into());
    }

    /// Records an event about a field of an object, such as `spec.containers{web}`.
    pub fn about<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        field: &str,
        warning: bool,
        reason: &str,
        note: impl Into<String>,
    ) {
        self.about_kind(object, &(), field, warning, reason, note.into());
    }

    /// Returns the number of events dropped because the queue was full.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Like [`about`](Self::about), for an object whose kind is known only at run time.
    pub fn about_kind<K: Resource>(
        &self,
        object: &K,
        kind: &K::DynamicType,
        field: &str,
        warning: bool,
        reason: &str,
        note: String,
    ) {
        let key = key_of(object);
        tracing::debug!(kind = &*K::kind(kind), object = ?key, reason, note, "recording an event");

        let pending = PendingEvent {
            is_object_namespaced: !key.namespace.is_empty(),
            namespace: if key.namespace.is_empty() {
                "default".to_owned()
            } else {
                key.namespace
            },
            uid: object.meta().uid.clone().unwrap_or_default(),
            kind: K::kind(kind).into_owned(),
            name: key.name,
            api_version: K::api_version(kind).into_owned(),
            version: object.meta().resource_version.clone().unwrap_or_default(),
            field: field.to_owned(),
            warning,
            reason: reason.to_owned(),
            note,
        };
        self.enqueue(pending);
    }

    fn enqueue(&self, event: PendingEvent) {
        if let Some(filter) = &self.spam_filter {
            let object = [&event.kind, &event.namespace, &event.name, &event.uid];
            let subject = digest(&(object, event.warning));
            if !lock(filter).admits(subject, self.env.now()) {
                return;
            }
        }

        if self.events.try_send(Box::new(event)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// A hash of 128 bits, which stands for an event in a twentieth of its memory.
type Digest = [u64; 2];

fn digest(value: &impl Hash) -> Digest {
    [0u8, 1].map(|half| {
        let mut hasher = DefaultHasher::new();
        (half, value).hash(&mut hasher);
        hasher.finish()
    })
}

/// An event that the server has.
struct Written {
    /// The end of its name.
    suffix: u64,
    count: i32,
}

async fn write(
    env: Env,
    client: Client,
    source: EventSource,
    mut queue: mpsc::Receiver<Box<PendingEvent>>,
) {
    let mut written: BTreeMap<Digest, Written> = BTreeMap::new();
    let mut terminating: BTreeMap<String, MonotonicTime> = BTreeMap::new();
    let host = source.host.as_deref().unwrap_or_default();
    let mut rng = env.fresh_rng(&format!("events of {:?} {host}", source.component));
    let component = source.component.as_deref().unwrap_or_default();
    let check = env.check("events", format!("events of {component}"), Impact::Advisory);

    while let Some(mut pending) = queue.recv().await {
        // Deleting a namespace causes several events for each pod, and the server refuses them all.
        terminating.retain(|_, refused_at| env.now() - *refused_at < TERMINATING_PAUSE);
        if terminating.contains_key(&pending.namespace) {
            continue;
        }

        let version = std::mem::take(&mut pending.version); // not part of the deduplication key
        let key = digest(&pending);
        let events = Request::new(Event::url_path(&(), Some(&pending.namespace)));

        if let Some(Written { suffix, count }) = written.get_mut(&key) {
            *count = count.saturating_add(1);
            let update = serde_json::json!({ "count": *count, "lastTimestamp": time(env.wall()) });
            let name = event_name(&pending, *suffix);
            let request = events.patch(&name, &PatchParams::default(), &Patch::Merge(update));
            match send(&env, &client, "patch", request).await {
                Ok(()) => {
                    check.passed();
                    continue;
                }
                // The event has expired. Create a new one.
                Err(e) if e.is_not_found() => drop(written.remove(&key)),
                Err(e) => {
                    check.failed(describe(&e));
                    continue;
                }
            }
        }

        // Add jitter: in a simulation, several recorders can write about one object in the same
        // nanosecond.
        let suffix = env.wall().0.wrapping_add(rng.below(1 << 20));
        let request = serde_json::to_vec(&event(&env, &source, &pending, version, suffix))
            .map_err(request::Error::SerializeBody)
            .and_then(|body| events.create(&PostParams::default(), body));
        match send(&env, &client, "create", request).await {
            Ok(()) => {
                check.passed();
                if written.len() >= MAX_REMEMBERED_EVENTS {
                    written.clear();
                }
                written.insert(key, Written { suffix, count: 1 });
            }
            Err(e) if e.is_terminating() => drop(terminating.insert(pending.namespace, env.now())),
            // The namespace is deleted.
            Err(e) if e.is_not_found() => {}
            Err(e) => check.failed(describe(&e)),
        }
    }
}

/// Sends a write without decoding the event in its response.
async fn send(
    env: &Env,
    client: &Client,
    verb: &'static str,
    request: Result<http::Request<Vec<u8>>, request::Error>,
) -> Result<(), kube::Error> {
    let mut request = request.map_err(kube::Error::BuildRequest)?;
    request.extensions_mut().insert(verb);
    // Boxed, so that an idle recorder is small: each node has one.
    let response = Box::pin(client.request_text(request));
    with_timeout(env, WRITE_TIMEOUT, response).await.map(drop)
}

fn event_name(pending: &PendingEvent, suffix: u64) -> String {
    format!("{}.{suffix:016x}", pending.name)
}

fn event(
    env: &Env,
    source: &EventSource,
    pending: &PendingEvent,
    version: String,
    suffix: u64,
) -> Event {
    let now = env.wall();
    let non_empty = |s: &str| Some(s.to_owned()).filter(|s| !s.is_empty());
    Event {
        metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta {
            name: Some(event_name(pending, suffix)),
            namespace: Some(pending.namespace.clone()),
            ..Default::default()
        },
        involved_object: ObjectReference {
            api_version: non_empty(&pending.api_version),
            kind: non_empty(&pending.kind),
            name: non_empty(&pending.name),
            namespace: non_empty(&pending.namespace).filter(|_| pending.is_object_namespaced),
            uid: non_empty(&pending.uid),
            resource_version: non_empty(&version),
            field_path: non_empty(&pending.field),
        },
        type_: Some(if pending.warning { "Warning" } else { "Normal" }.to_owned()),
        reason: non_empty(&pending.reason),
        message: non_empty(&pending.note),
        source: Some(source.clone()),
        reporting_component: source.component.clone(),
        reporting_instance: source.host.clone(),
        first_timestamp: Some(time(now)),
        last_timestamp: Some(time(now)),
        count: Some(1),
        ..Event::default()
    }
}
