//! Watches of the ConfigMaps and Secrets that pods have mounted.
//!
//! A node may only watch these by name, so there is one watch for each object, shared by its pods.
//! A watch carries metadata only and is a hint: the pod reads the object itself, and also reads it
//! periodically while the watch is down.

use crate::locks::lock;
use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{
    Api, Client,
    api::{WatchEvent, WatchParams},
    core::PartialObjectMeta,
    discovery::ApiResource,
};
use luthier_env::{Check, Env, Impact, Task};
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};
use tokio::sync::Notify;

const MIN_RETRY: Duration = Duration::from_millis(500);
const MAX_RETRY: Duration = Duration::from_secs(30);
/// The `timeoutSeconds` of a watch request.
const WATCH_SECONDS: u32 = 290;
/// A request that the server has not ended by then has lost its connection.
const WATCH_LIMIT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 10);

/// An object in a pod's namespace whose content is mounted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    ConfigMap(String),
    Secret(String),
}

/// The watches of the ConfigMaps and Secrets that pods have mounted, one for each object.
///
/// Clones share the watches, so the kubelets of one process can be
/// [given the same ones](crate::Builder::volume_watches). A watch carries only an object's
/// metadata: each kubelet still reads the content with its own client.
#[derive(Clone)]
pub struct VolumeWatches {
    env: Env,
    client: Client,
    running: Arc<Running>,
}

/// The running watches, by namespace and object.
type Running = Mutex<BTreeMap<(String, Source), Weak<Watch>>>;

/// The watch of one object. It ends with its last subscriber.
#[derive(Debug)]
pub(crate) struct Watch {
    key: (String, Source),
    running: Weak<Running>,
    state: Arc<Mutex<State>>,
    task: Task<()>,
}

#[derive(Debug, Default)]
struct State {
    /// The resourceVersion of the last event of the last request, empty after a deletion.
    version: Option<String>,
    /// Whether that request is still open.
    is_open: bool,
    subscribers: Vec<Weak<Notify>>,
}

impl fmt::Debug for VolumeWatches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VolumeWatches").finish_non_exhaustive()
    }
}

impl VolumeWatches {
    /// Creates a set without watches. They run as tasks of `env`, and `client` must be allowed to
    /// watch each mounted object.
    pub fn new(env: Env, client: Client) -> Self {
        Self {
            env,
            client,
            running: Arc::default(),
        }
    }

    /// Notifies `changed` of each change of the object while the returned value lives.
    pub(crate) fn subscribe(
        &self,
        namespace: &str,
        source: Source,
        changed: &Arc<Notify>,
    ) -> Arc<Watch> {
        let key = (namespace.to_owned(), source);
        let mut running = lock(&self.running);
        let known = running.get(&key).and_then(Weak::upgrade);
        let watch = known.unwrap_or_else(|| {
            let watch = Arc::new(self.start(key.clone()));
            running.insert(key, Arc::downgrade(&watch));
            watch
        });
        drop(running);

        lock(&watch.state).add_subscriber(changed);
        watch
    }

    fn start(&self, key: (String, Source)) -> Watch {
        let (namespace, source) = &key;
        let (resource, name) = match source {
            Source::ConfigMap(name) => (ApiResource::erase::<ConfigMap>(&()), name),
            Source::Secret(name) => (ApiResource::erase::<Secret>(&()), name),
        };
        let api = Api::namespaced_with(self.client.clone(), namespace, &resource);
        let state = Arc::<Mutex<State>>::default();
        let work = run(self.env.clone(), api, name.clone(), state.clone());
        Watch {
            task: self.env.spawn(format!("watch {namespace}/{name}"), work),
            running: Arc::downgrade(&self.running),
            key,
            state,
        }
    }
}

impl Watch {
    pub(crate) fn source(&self) -> &Source {
        &self.key.1
    }

    /// Returns whether the object has `version`, which is empty if it does not exist, and the watch
    /// will report a change.
    ///
    /// A request for a missing object gets no event until the object is created.
    pub(crate) fn confirms(&self, version: &str) -> bool {
        let state = lock(&self.state);
        state.is_open && state.version.as_deref().unwrap_or_default() == version
    }

    /// Returns whether the last event has another resourceVersion than `version`, which is empty
    /// for an object that does not exist.
    pub(crate) fn differs_from(&self, version: &str) -> bool {
        let state = lock(&self.state);
        state.version.as_deref().is_some_and(|seen| seen != version)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
        let Some(running) = self.running.upgrade() else {
            return;
        };

        // A new watch of the object may have taken the entry already.
        let mut running = lock(&running);
        if running.get(&self.key).map(Weak::strong_count) == Some(0) {
            running.remove(&self.key);
        }
    }
}

impl State {
    fn add_subscriber(&mut self, changed: &Arc<Notify>) {
        // Every pod of a namespace mounts `kube-root-ca.crt`, so this must not scan them each time.
        if self.subscribers.len() == self.subscribers.capacity() {
            self.subscribers.retain(|old| old.strong_count() > 0);
            self.subscribers.reserve(self.subscribers.len());
        }
        self.subscribers.push(Arc::downgrade(changed));
    }
}

async fn run(env: Env, api: Api<PartialObjectMeta>, name: String, state: Arc<Mutex<State>>) {
    let mut delay = MIN_RETRY;
    let subject = format!("{}/{name}", api.resource_url());
    let check = env.check("volume-watch", subject, Impact::Advisory);
    loop {
        let begun = env.now();
        match env
            .timeout(WATCH_LIMIT, follow(&api, &name, &state, &check))
            .await
        {
            Ok(Ok(())) => check.passed(),
            Ok(Err(cause)) => check.failed(cause),
            Err(_) => check.failed("the watch timed out"),
        }
        lock(&state).is_open = false;
        if env.now() - begun > MAX_RETRY {
            delay = MIN_RETRY;
        }
        env.sleep(delay).await;
        delay = (delay * 2).min(MAX_RETRY);
    }
}

/// Follows one watch request to its end. Its first event is the object's current state.
async fn follow(
    api: &Api<PartialObjectMeta>,
    name: &str,
    state: &Mutex<State>,
    check: &Check,
) -> Result<(), String> {
    let params = WatchParams::default().fields(&format!("metadata.name={name}"));
    let params = params.timeout(WATCH_SECONDS);
    let events = api.watch(&params, "").await.map_err(|e| e.to_string())?;
    let mut events = std::pin::pin!(events);
    let mut last = {
        let mut state = lock(state);
        state.is_open = true;
        state.version.take()
    };

    while let Some(event) = events.next().await {
        let version = match event.map_err(|e| e.to_string())? {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                object.metadata.resource_version.unwrap_or_default()
            }
            WatchEvent::Deleted(_) => String::new(),
            WatchEvent::Bookmark(_) => {
                check.passed();
                continue;
            }
            WatchEvent::Error(status) => return Err(status.message.clone()),
        };
        check.passed();
        let mut state = lock(state);
        state.version = Some(version);
        if state.version == last {
            continue; // the first event of a new request
        }
        last.clone_from(&state.version);
        for subscriber in state.subscribers.iter().filter_map(Weak::upgrade) {
            subscriber.notify_one();
        }
    }
    Ok(())
}
