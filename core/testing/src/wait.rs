//! Waiting for an object or for any condition.

use super::{
    Kind, Result, TestCluster,
    report::{described, failure},
};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{
    Api, Resource,
    core::{DynamicObject, GroupVersion, TypeMeta},
    discovery::{Scope, pinned_kind},
    runtime::watcher::{self, Event},
};
use serde::{Serialize, de::DeserializeOwned};
use std::{fmt::Debug, pin::pin, time::Duration};

/// The first and the longest pause between two attempts, in virtual time and in real time.
const VIRTUAL_PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
const REAL_PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));

const SATISFIED: &str = "to satisfy the condition";
const GONE: &str = "to be gone";

/// The object that a wait is for.
struct Watched<K> {
    api: Api<K>,
    name: String,
    /// The kind and the path, for messages.
    subject: String,
}

impl<K> Watched<K> {
    /// Parses `path`. `api` gets the object's namespace.
    fn new(
        kind: &str,
        is_namespaced: bool,
        path: &str,
        api: impl FnOnce(&str) -> Api<K>,
    ) -> Result<Self> {
        let (namespace, name) = path.split_once('/').unwrap_or(("default", path));
        let (expected, subject) = if is_namespaced {
            (
                "NAME or NAMESPACE/NAME",
                format!("{kind} {namespace}/{name}"),
            )
        } else {
            (
                "NAME, because the kind has cluster scope",
                format!("{kind} {name}"),
            )
        };
        let has_extra_part = if is_namespaced { name } else { path }.contains('/');
        if namespace.is_empty() || name.is_empty() || has_extra_part {
            return Err(failure(format!("{kind} {path:?}: expected {expected}")));
        }
        Ok(Self {
            api: api(namespace),
            name: name.to_owned(),
            subject,
        })
    }
}

impl TestCluster {
    /// Waits until the object `name` exists and satisfies `condition`, and returns it.
    ///
    /// `name` is `NAMESPACE/NAME`, or a plain name in `default` or with cluster scope. The object
    /// is watched, so brief states are seen too. The wait outlasts the loss of a master.
    ///
    /// # Errors
    /// Fails after the [timeout](Self::with_timeout), with the object's last state and the
    /// cluster's last events.
    pub async fn until<K: Kind>(
        &self,
        name: &str,
        mut condition: impl FnMut(&K) -> bool,
    ) -> Result<K> {
        let check = |object: Option<&K>| object.filter(|object| condition(object)).cloned();
        self.watch(self.typed(name)?, SATISFIED, check).await
    }

    /// Waits until the object `name` does not exist. It may never have existed.
    ///
    /// # Errors
    /// Fails after the timeout, with the object's last state, which shows its finalizers.
    pub async fn until_gone<K: Kind>(&self, name: &str) -> Result {
        let check = |object: Option<&K>| object.is_none().then_some(());
        self.watch(self.typed(name)?, GONE, check).await
    }

    /// Waits like [`until`](Self::until) for an object of a kind that is given by name, and first
    /// until that kind is served.
    ///
    /// `T` is any type that can be read from the object's JSON: one of another version of kube or
    /// k8s-openapi, a `DynamicObject` or a `serde_json::Value`.
    ///
    /// ```
    /// use luthier::testing::TestCluster;
    /// use serde_json::Value;
    ///
    /// TestCluster::builder().api_only().run(1, async |c| {
    ///     let is_active = |namespace: &Value| namespace["status"]["phase"] == "Active";
    ///     c.until_dynamic("v1", "Namespace", "default", is_active).await
    /// });
    /// ```
    ///
    /// # Errors
    /// Fails after the timeout, and at once if the object does not fit `T`.
    pub async fn until_dynamic<T: DeserializeOwned>(
        &self,
        api_version: &str,
        kind: &str,
        name: &str,
        mut condition: impl FnMut(&T) -> bool,
    ) -> Result<T> {
        let watched = self.discovered(api_version, kind, name).await?;
        let subject = watched.subject.clone();
        let types = TypeMeta {
            api_version: api_version.to_owned(),
            kind: kind.to_owned(),
        };
        let check = |object: Option<&DynamicObject>| {
            let mut object = object?.clone();
            // The items of a list may lack them.
            object.types = Some(types.clone());
            match serde_json::to_value(object).and_then(serde_json::from_value::<T>) {
                Ok(decoded) => condition(&decoded).then_some(Ok(decoded)),
                Err(error) => Some(Err(error)),
            }
        };

        let decoded = self.watch(watched, SATISFIED, check).await?;
        let type_name = std::any::type_name::<T>();
        decoded.map_err(|error| failure(format!("{subject} does not fit {type_name}: {error}")))
    }

    /// Waits like [`until_gone`](Self::until_gone) for an object of a kind that is given by name.
    ///
    /// # Errors
    /// Fails after the timeout, also if the kind is not served.
    pub async fn until_gone_dynamic(&self, api_version: &str, kind: &str, name: &str) -> Result {
        let watched = self.discovered(api_version, kind, name).await?;
        let check = |object: Option<&DynamicObject>| object.is_none().then_some(());
        self.watch(watched, GONE, check).await
    }

    /// Calls `condition` until it returns `Ok(true)`, at least once a second. An error counts as
    /// `false`. `what` describes the condition in the message of a timeout.
    ///
    /// ```
    /// use k8s_openapi::api::storage::v1::StorageClass;
    /// use luthier::testing::TestCluster;
    ///
    /// TestCluster::builder().run(1, async |c| {
    ///     let classes = c.api::<StorageClass>();
    ///     c.eventually("one StorageClass", async || {
    ///         Ok(classes.list(&Default::default()).await?.items.len() == 1)
    ///     }).await
    /// });
    /// ```
    ///
    /// # Errors
    /// Fails after the timeout, with the error of the last call if it had one.
    pub async fn eventually(
        &self,
        what: &str,
        mut condition: impl AsyncFnMut() -> Result<bool>,
    ) -> Result {
        let mut details = String::new();
        let attempts = async {
            for pause in self.pauses() {
                match condition().await {
                    Ok(true) => return,
                    Ok(false) => details.clear(),
                    Err(error) => details = format!("last error: {}", described(&*error)),
                }
                self.sleep(pause).await;
            }
        };
        match self.env().timeout(self.timeout(), attempts).await {
            Ok(()) => Ok(()),
            Err(_) => Err(self.timed_out(what, &details).await),
        }
    }

    fn typed<K: Kind>(&self, path: &str) -> Result<Watched<K>> {
        let api = |namespace: &str| K::api(self.client(), namespace);
        Watched::new(&K::kind(&()), K::IS_NAMESPACED, path, api)
    }

    /// Waits until a kind is served, as after an operator has installed its definition.
    async fn discovered(
        &self,
        api_version: &str,
        kind: &str,
        path: &str,
    ) -> Result<Watched<DynamicObject>> {
        let client = self.client();
        let wanted = api_version.parse::<GroupVersion>()?.with_kind(kind);
        let mut last_error = String::new();
        let attempts = async {
            let mut pauses = self.pauses();
            loop {
                match pinned_kind(&client, &wanted).await {
                    Ok(found) => return Some(found),
                    Err(error) => last_error = format!("last error: {}", described(&error)),
                }
                self.sleep(pauses.next()?).await;
            }
        };
        let found = self.env().timeout(self.timeout(), attempts).await;
        let Ok(Some((resource, capabilities))) = found else {
            let what = format!("the kind {kind} to be served in {api_version}");
            return Err(self.timed_out(&what, &last_error).await);
        };

        let is_namespaced = capabilities.scope == Scope::Namespaced;
        Watched::new(kind, is_namespaced, path, |namespace| {
            if is_namespaced {
                Api::namespaced_with(client, namespace, &resource)
            } else {
                Api::all_with(client, &resource)
            }
        })
    }

    /// Passes each state of an object to `check`, until that returns a value.
    async fn watch<K, T>(
        &self,
        watched: Watched<K>,
        goal: &str,
        mut check: impl FnMut(Option<&K>) -> Option<T>,
    ) -> Result<T>
    where
        K: Resource + Clone + Debug + Serialize + DeserializeOwned + Send + 'static,
    {
        let Watched { api, name, subject } = watched;
        let escaped = name.replace('\\', r"\\").replace(',', r"\,");
        let selector = format!("metadata.name={}", escaped.replace('=', r"\="));
        let config = watcher::Config::default().fields(&selector);
        // The outer `None` means that the API has not answered yet.
        let (mut last, mut error) = (None::<Option<K>>, None);
        let events = async {
            let mut events = pin!(watcher::watcher(api, config));
            let (mut listed, mut pauses) = (None, self.pauses());
            loop {
                let state = match events.next().await? {
                    Ok(Event::Init) => {
                        listed = None;
                        continue;
                    }
                    Ok(Event::InitApply(object)) => {
                        listed = Some(object);
                        continue;
                    }
                    Ok(Event::InitDone) => listed.take(),
                    Ok(Event::Apply(object)) => Some(object),
                    Ok(Event::Delete(_)) => None,
                    Err(cause) => {
                        error = Some(described(&cause));
                        self.sleep(pauses.next()?).await;
                        continue;
                    }
                };
                error = None;
                if let Some(value) = check(last.insert(state).as_ref()) {
                    return Some(value);
                }
            }
        };
        if let Ok(Some(value)) = self.env().timeout(self.timeout(), events).await {
            return Ok(value);
        }
        let mut details = match last {
            Some(Some(object)) => format!("last state:\n{}", yaml(object)),
            Some(None) => "it does not exist\n".to_owned(),
            None => String::new(),
        };
        details.extend(error.map(|error| format!("last error: {error}")));
        Err(self.timed_out(&format!("{subject} {goal}"), &details).await)
    }

    fn pauses(&self) -> impl Iterator<Item = Duration> + use<> {
        let (first, longest) = if self.env().is_simulated() {
            VIRTUAL_PAUSES
        } else {
            REAL_PAUSES
        };
        std::iter::successors(Some(first), move |pause| Some(longest.min(*pause * 2)))
    }
}

/// Returns a duration of `seconds`.
pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns whether the condition `Ready` of a Node is `True`.
pub fn is_node_ready(node: &Node) -> bool {
    let conditions = node.status.iter().flat_map(|s| &s.conditions);
    (conditions.flatten()).any(|c| c.type_ == "Ready" && c.status == "True")
}

/// Returns whether the condition `Ready` of a Pod is `True`.
pub fn is_pod_ready(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|s| &s.conditions);
    (conditions.flatten()).any(|c| c.type_ == "Ready" && c.status == "True")
}

fn yaml<K: Resource + Debug + Serialize>(mut object: K) -> String {
    object.meta_mut().managed_fields = None;
    let value = serde_json::to_value(&object).ok();
    let text = value.and_then(|value| serde_saphyr::to_string(&value).ok());
    let text = text.unwrap_or_else(|| format!("{object:#?}"));
    text.lines().map(|line| format!("  {line}\n")).collect()
}
