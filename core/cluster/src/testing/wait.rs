//! Waiting for an object or for any condition.

use super::{
    Kind, Result, TestCluster,
    report::{described, failure},
};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::runtime::watcher::{self, Event};
use std::{pin::pin, time::Duration};

/// The first and the longest pause between two attempts, in virtual time and in real time.
const VIRTUAL_PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
const REAL_PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));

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
        self.watch(name, "to satisfy the condition", check).await
    }

    /// Waits until the object `name` does not exist. It may never have existed.
    ///
    /// # Errors
    /// Fails after the timeout, with the object's last state, which shows its finalizers.
    pub async fn until_gone<K: Kind>(&self, name: &str) -> Result {
        let check = |object: Option<&K>| object.is_none().then_some(());
        self.watch(name, "to be gone", check).await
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

    /// Passes each state of an object to `check`, until that returns a value.
    async fn watch<K: Kind, T>(
        &self,
        path: &str,
        goal: &str,
        mut check: impl FnMut(Option<&K>) -> Option<T>,
    ) -> Result<T> {
        let (namespace, name) = split_name::<K>(path)?;
        let escaped = name.replace('\\', r"\\").replace(',', r"\,");
        let selector = format!("metadata.name={}", escaped.replace('=', r"\="));
        let config = watcher::Config::default().fields(&selector);
        let api = K::api(self.client(), namespace);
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
        let what = match K::IS_NAMESPACED {
            true => format!("{} {namespace}/{name} {goal}", K::kind(&())),
            false => format!("{} {name} {goal}", K::kind(&())),
        };
        Err(self.timed_out(&what, &details).await)
    }

    fn pauses(&self) -> impl Iterator<Item = Duration> + use<> {
        let (first, longest) = match self.env().is_simulated() {
            true => VIRTUAL_PAUSES,
            false => REAL_PAUSES,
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

fn split_name<K: Kind>(path: &str) -> Result<(&str, &str)> {
    let (namespace, name) = path.split_once('/').unwrap_or(("default", path));
    let expected = match K::IS_NAMESPACED {
        true => "NAME or NAMESPACE/NAME",
        false => "NAME, because the kind has cluster scope",
    };
    let has_extra_part = if K::IS_NAMESPACED { name } else { path }.contains('/');
    if namespace.is_empty() || name.is_empty() || has_extra_part {
        let kind = K::kind(&());
        return Err(failure(format!("{kind} {path:?}: expected {expected}")));
    }
    Ok((namespace, name))
}

fn yaml<K: Kind>(mut object: K) -> String {
    object.meta_mut().managed_fields = None;
    let value = serde_json::to_value(&object).ok();
    let text = value.and_then(|value| serde_saphyr::to_string(&value).ok());
    let text = text.unwrap_or_else(|| format!("{object:#?}"));
    text.lines().map(|line| format!("  {line}\n")).collect()
}
