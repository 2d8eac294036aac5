//! Watches of the ConfigMaps and Secrets that pods have mounted.
//!
//! A node may only watch these by name, so there is one watch for each object, shared by its pods.
//! A watch carries metadata only and is a hint: the pod reads the object itself, and also reads it
//! periodically while the watch is down.

use crate::{agent::api::ApiServer, locks::lock};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{
    Api,
    api::{WatchEvent, WatchParams},
    core::PartialObjectMeta,
    discovery::ApiResource,
};
use luthier_env::{Check, Env, Impact, Task};
use std::{
    collections::BTreeMap,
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

/// The running watches, by namespace and object.
#[derive(Debug, Default)]
pub(crate) struct Watches(Mutex<BTreeMap<(String, Source), Weak<Watch>>>);

/// The watch of one object. It ends with its last subscriber.
#[derive(Debug)]
pub(crate) struct Watch {
    state: Arc<Mutex<State>>,
    task: Task<()>,
}

#[derive(Debug, Default)]
struct State {
    /// The resourceVersion of the last event, empty after a deletion.
    version: Option<String>,
    /// Whether that event came from the request that is still open.
    is_live: bool,
    subscribers: Vec<Weak<Notify>>,
}

impl Watch {
    /// Returns whether the watch has reported the object's state, and will report a change.
    pub(crate) fn is_live(&self) -> bool {
        lock(&self.state).is_live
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
    }
}

/// Notifies `changed` of each event of the object while the returned value lives.
pub(crate) fn subscribe(
    watches: &Watches,
    server: ApiServer<'_>,
    namespace: &str,
    source: &Source,
    changed: &Arc<Notify>,
) -> Arc<Watch> {
    let mut all = lock(&watches.0);
    all.retain(|_, watch| watch.strong_count() > 0);
    let key = (namespace.to_owned(), source.clone());
    let watch = all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
        let (resource, name) = match source {
            Source::ConfigMap(name) => (ApiResource::erase::<ConfigMap>(&()), name),
            Source::Secret(name) => (ApiResource::erase::<Secret>(&()), name),
        };
        let api = Api::namespaced_with(server.client.clone(), namespace, &resource);
        let state = Arc::<Mutex<State>>::default();
        let work = run(server.env.clone(), api, name.clone(), state.clone());
        let task = server.env.spawn(format!("watch {namespace}/{name}"), work);
        let watch = Arc::new(Watch { state, task });
        all.insert(key, Arc::downgrade(&watch));
        watch
    });
    let mut state = lock(&watch.state);
    state.subscribers.retain(|old| old.strong_count() > 0);
    state.subscribers.push(Arc::downgrade(changed));
    drop(state);
    watch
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
        lock(&state).is_live = false;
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
        (state.version, state.is_live) = (Some(version), true);
        for subscriber in state.subscribers.iter().filter_map(Weak::upgrade) {
            subscriber.notify_one();
        }
    }
    Ok(())
}
