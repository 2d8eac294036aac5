//! Watches of the ConfigMaps and Secrets that pods have mounted.
//!
//! A node may only watch these by name, so there is one watch for each object, shared by its pods.
//! A watch carries metadata only and is a hint: the pod reads the object itself, and also reads it
//! periodically while the watch is down. The watch has the only timer for that, so a pod whose files
//! are current sleeps until a token is due.
//!
//! Source: `pkg/kubelet/util/manager/watch_based_manager.go`.

use futures::{FutureExt, StreamExt};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{
    Api, Client,
    api::{WatchEvent, WatchParams},
    core::PartialObjectMeta,
    discovery::ApiResource,
};
use luthier_env::{Backoff, Check, Env, Impact, Task, lock};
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
/// The interval at which a watch wakes its subscribers if they cannot rely on it.
const AUDIT_PERIOD: Duration = Duration::from_secs(60);
/// The gain of the wall clock on the monotonic one above which tokens may be due early.
const MAX_CLOCK_GAIN: Duration = Duration::from_secs(1);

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
    /// The resourceVersion at the last notification, empty for an object that did not exist.
    notified: String,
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

    /// Notifies `changed` of each change of the object while the returned value lives. It is also
    /// notified within a minute if the watch is down, or the wall clock jumps ahead.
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

    /// Returns whether a running watch shows that an object does not exist. So does a new watch of
    /// an object that exists, for the moment until its first event.
    pub(crate) fn is_absent(&self, namespace: &str, source: Source) -> bool {
        let key = (namespace.to_owned(), source);
        // Released before the watch is dropped, which may be its last reference.
        let watch = lock(&self.running).get(&key).and_then(Weak::upgrade);
        watch.is_some_and(|watch| watch.confirms("") && lock(&watch.state).notified.is_empty())
    }

    fn start(&self, key: (String, Source)) -> Watch {
        let (namespace, source) = &key;
        let (resource, name) = match source {
            Source::ConfigMap(name) => (ApiResource::erase::<ConfigMap>(&()), name),
            Source::Secret(name) => (ApiResource::erase::<Secret>(&()), name),
        };
        let api = Api::namespaced_with(self.client.clone(), namespace, &resource);
        let state = Arc::<Mutex<State>>::default();
        let requests = run(self.env.clone(), api, name.clone(), state.clone());
        let audits = audit(self.env.clone(), state.clone());
        let work = futures::future::join(requests, audits).map(drop);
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

    fn notify(&mut self) {
        self.notified = self.version.clone().unwrap_or_default();
        for subscriber in self.subscribers.iter().filter_map(Weak::upgrade) {
            subscriber.notify_one();
        }
    }
}

/// Notifies the subscribers of what no event reports: a watch that is down, a deletion between two
/// requests, and the end of a suspension of the machine.
async fn audit(env: Env, state: Arc<Mutex<State>>) {
    let mut last = (env.now(), env.wall());
    loop {
        env.sleep(AUDIT_PERIOD).await;
        let passed = env.now() - last.0;
        let passed_on_wall = Duration::from_nanos(env.wall().0.saturating_sub(last.1.0));
        last = (env.now(), env.wall());

        let mut state = lock(&state);
        let is_unreported = state.version.as_deref().unwrap_or_default() != state.notified;
        if !state.is_open || is_unreported || passed_on_wall > passed + MAX_CLOCK_GAIN {
            state.notify();
        }
    }
}

async fn run(env: Env, api: Api<PartialObjectMeta>, name: String, state: Arc<Mutex<State>>) {
    let mut backoff = Backoff::new(MIN_RETRY, MAX_RETRY);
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
            backoff.reset();
        }
        env.sleep(backoff.next_delay()).await;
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
        state.notify();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn subscribers_are_woken_only_while_the_watch_may_miss_a_change() {
        let env = Env::simulated(1);
        let changed = Arc::<Notify>::default();
        let state = Arc::new(Mutex::new(State {
            version: Some("5".into()),
            is_open: true,
            notified: "5".into(),
            subscribers: vec![Arc::downgrade(&changed)],
        }));
        env.spawn("audit", audit(env.clone(), state.clone()))
            .detach();
        let is_woken = async || {
            let limit = AUDIT_PERIOD + Duration::from_secs(1);
            env.timeout(limit, changed.notified()).await.is_ok()
        };
        assert!(!is_woken().await);

        // The object was deleted between two requests, so the second has no event.
        lock(&state).version = None;
        assert!(is_woken().await);
        assert!(!is_woken().await);

        lock(&state).is_open = false;
        assert!(is_woken().await);
        assert!(is_woken().await);
    }
}
