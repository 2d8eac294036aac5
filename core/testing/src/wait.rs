//! Waiting for an object or for any condition.

mod watched;

use super::{
    Kind, Result, TestCluster,
    explore::Wait,
    report::{described, failure},
};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{
    Resource,
    core::{ApiResource, DynamicObject, GroupVersion},
    discovery::{Scope, pinned_kind},
};
use luthier_env::{Backoff, select};
use luthier_macros::compiled_once;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::time::Duration;
use watched::Watched;

/// The first and the longest pause between two attempts, in virtual time and in real time.
const VIRTUAL_PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
const REAL_PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));

const SATISFIED: &str = "to satisfy the condition";
const GONE: &str = "to be gone";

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
        let check = |state: Option<Value>| {
            // `kube::Client` decodes text too, so the test needs no second decoder.
            let object = state.map(|json| serde_json::from_str::<K>(&json.to_string()));
            Ok(object.transpose()?.filter(&mut condition))
        };
        self.watch(self.typed::<K>(name)?, SATISFIED, check).await
    }

    /// Waits until the object `name` does not exist. It may never have existed.
    ///
    /// # Errors
    /// Fails after the timeout, with the object's last state, which shows its finalizers.
    pub async fn until_gone<K: Kind>(&self, name: &str) -> Result {
        self.watch(self.typed::<K>(name)?, GONE, check_gone).await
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
        let check = |state: Option<Value>| {
            let decoded = state.map(serde_json::from_value::<T>);
            Ok(decoded.filter(|decoded| decoded.as_ref().map_or(true, &mut condition)))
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
        self.watch(watched, GONE, check_gone).await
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
        let wait = Wait::begin(self, what);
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
        let attempts = async {
            select! {
                () = attempts => wait.record(),
                _ = wait.excused() => {}
            }
        };
        match self.env().timeout(self.timeout(), attempts).await {
            Ok(()) => Ok(()),
            Err(_) => Err(self.timed_out(what, &details).await),
        }
    }

    fn typed<K: Kind>(&self, path: &str) -> Result<Watched> {
        let resource = ApiResource::erase::<K>(&());
        let url_path = |namespace: Option<&str>| K::url_path(&(), namespace);
        Watched::new(self, &resource, K::IS_NAMESPACED, &url_path, path)
    }

    /// Waits until a kind is served, as after an operator has installed its definition.
    #[compiled_once]
    async fn discovered(&self, api_version: &str, kind: &str, path: &str) -> Result<Watched> {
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
        let url_path = |namespace: Option<&str>| DynamicObject::url_path(&resource, namespace);
        Watched::new(self, &resource, is_namespaced, &url_path, path)
    }

    /// Passes each state of an object to `check`, until that returns a value. A state that it
    /// cannot decode is passed over, and named after a timeout.
    async fn watch<T>(
        &self,
        mut watched: Watched,
        goal: &str,
        mut check: impl FnMut(Option<Value>) -> serde_json::Result<Option<T>>,
    ) -> Result<T> {
        let what = format!("{} {goal}", watched.subject);
        let mut wait = Wait::begin(self, &what);
        let states = async {
            loop {
                match check(next_state(self, &mut watched, &mut wait).await) {
                    Ok(Some(value)) => {
                        wait.record();
                        return value;
                    }
                    Ok(None) => {}
                    Err(error) => watched.error = Some(format!("cannot decode it: {error}")),
                }
            }
        };
        if let Ok(value) = self.env().timeout(self.timeout(), states).await {
            return Ok(value);
        }
        Err(self.timed_out(&what, &watched.into_details()).await)
    }

    fn pauses(&self) -> impl Iterator<Item = Duration> + use<> {
        let (first, longest) = if self.env().is_simulated() {
            VIRTUAL_PAUSES
        } else {
            REAL_PAUSES
        };
        let mut backoff = Backoff::new(first, longest);
        std::iter::repeat_with(move || backoff.next_delay())
    }
}

/// Returns the object's next state, or else one that ended this wait in the undisturbed run.
#[compiled_once]
async fn next_state(
    cluster: &TestCluster,
    watched: &mut Watched,
    wait: &mut Wait,
) -> Option<Value> {
    let state = select! {
        state = watched.next_state(cluster) => state,
        state = wait.excused() => state,
    };
    wait.observe(state.as_ref());
    state
}

fn check_gone(state: Option<Value>) -> serde_json::Result<Option<()>> {
    Ok(state.is_none().then_some(()))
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
