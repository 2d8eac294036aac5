use crate::{
    ApiError, key_of,
    reflector::{describe, within},
    time,
};
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use kube::{
    Api, Client, Resource,
    api::{Patch, PatchParams, PostParams},
};
use luthier_env::{Env, Impact, Task};
use std::{
    collections::BTreeMap,
    fmt::Debug,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::mpsc;

/// Events that wait to be written. Beyond it they are dropped and counted: an event is never worth a delay.
const WAITING: usize = 1000;
/// Events whose repetitions are counted instead of written anew.
const REMEMBERED: usize = 4096;
/// Bounds each write, so that a silent connection does not stop all later events.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

/// Writes events about objects, as `kubectl describe` shows them. Repetitions of one event are counted in it. Clones share the queue.
#[derive(Clone, Debug)]
pub struct Recorder {
    events: mpsc::Sender<Said>,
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

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Said {
    namespace: String,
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
    /// Events that name `component`, and `host` if it is not empty, as their source.
    pub fn new(env: &Env, client: Client, component: &str, host: &str) -> Self {
        let (events, queue) = mpsc::channel(WAITING);
        let source = EventSource {
            component: Some(component.to_owned()),
            host: Some(host.to_owned()).filter(|h| !h.is_empty()),
        };
        let task = env.spawn(
            format!("events of {component}"),
            write(env.clone(), client, source, queue),
        );
        Self {
            events,
            dropped: Arc::default(),
            _writer: Arc::new(Writer(task)),
        }
    }

    /// Something went as it should. `reason` is a short CamelCase word, `note` a sentence for people.
    pub fn normal<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        reason: &str,
        note: impl Into<String>,
    ) {
        self.say(object, "", false, reason, note.into());
    }

    /// Something needs attention.
    pub fn warning<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        reason: &str,
        note: impl Into<String>,
    ) {
        self.say(object, "", true, reason, note.into());
    }

    /// The same about a part of an object, for instance `spec.containers{web}`.
    pub fn about<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        field: &str,
        warning: bool,
        reason: &str,
        note: impl Into<String>,
    ) {
        self.say(object, field, warning, reason, note.into());
    }

    /// How many events were dropped because too many waited.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    fn say<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        field: &str,
        warning: bool,
        reason: &str,
        note: String,
    ) {
        let key = key_of(object);
        let said = Said {
            namespace: if key.namespace.is_empty() {
                "default".to_owned()
            } else {
                key.namespace
            },
            uid: object.meta().uid.clone().unwrap_or_default(),
            kind: K::kind(&()).into_owned(),
            name: key.name,
            api_version: K::api_version(&()).into_owned(),
            version: object.meta().resource_version.clone().unwrap_or_default(),
            field: field.to_owned(),
            warning,
            reason: reason.to_owned(),
            note,
        };
        if self.events.try_send(said).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

async fn write(env: Env, client: Client, source: EventSource, mut queue: mpsc::Receiver<Said>) {
    let mut written: BTreeMap<Said, (String, i32)> = BTreeMap::new();
    let host = source.host.as_deref().unwrap_or_default();
    let mut chance = env.rng(&format!("events of {:?} {host}", source.component));
    let component = source.component.as_deref().unwrap_or_default();
    let check = env.check("events", format!("events of {component}"), Impact::Advisory);
    while let Some(mut said) = queue.recv().await {
        let version = std::mem::take(&mut said.version); // not part of what makes two events the same
        let api = Api::<Event>::namespaced(client.clone(), &said.namespace);
        if let Some((name, count)) = written.get_mut(&said) {
            *count += 1;
            let more = serde_json::json!({ "count": *count, "lastTimestamp": time(env.wall()) });
            let (params, patch) = (PatchParams::default(), Patch::Merge(more));
            match within(&env, WRITE_TIMEOUT, api.patch(name, &params, &patch)).await {
                Ok(_) => {
                    check.passed();
                    continue;
                }
                Err(e) if e.is_not_found() => drop(written.remove(&said)), // it has expired: begin anew
                Err(e) => {
                    check.failed(describe(&e));
                    continue;
                }
            }
        }
        // Others may tell of the same object in the same nanosecond, and in a simulation they do
        let suffix = env.wall().0.wrapping_add(chance.below(1 << 20));
        let event = event(&env, &source, &said, version, suffix);
        let name = event.metadata.name.clone().unwrap_or_default();
        let params = PostParams::default();
        match within(&env, WRITE_TIMEOUT, api.create(&params, &event)).await {
            Ok(_) => {
                check.passed();
                if written.len() >= REMEMBERED {
                    written.clear();
                }
                written.insert(said, (name, 1));
            }
            // The namespace is going away, or is gone.
            Err(e) if e.is_terminating() || e.is_not_found() => {}
            Err(e) => check.failed(describe(&e)),
        }
    }
}

fn event(env: &Env, source: &EventSource, said: &Said, version: String, suffix: u64) -> Event {
    let now = env.wall();
    let some = |s: &str| Some(s.to_owned()).filter(|s| !s.is_empty());
    Event {
        metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta {
            name: Some(format!("{}.{suffix:016x}", said.name)),
            namespace: Some(said.namespace.clone()),
            ..Default::default()
        },
        involved_object: ObjectReference {
            api_version: some(&said.api_version),
            kind: some(&said.kind),
            name: some(&said.name),
            namespace: some(&said.namespace),
            uid: some(&said.uid),
            resource_version: some(&version),
            field_path: some(&said.field),
        },
        type_: Some(if said.warning { "Warning" } else { "Normal" }.to_owned()),
        reason: some(&said.reason),
        message: some(&said.note),
        source: Some(source.clone()),
        reporting_component: source.component.clone(),
        reporting_instance: source.host.clone(),
        first_timestamp: Some(time(now)),
        last_timestamp: Some(time(now)),
        count: Some(1),
        ..Event::default()
    }
}
