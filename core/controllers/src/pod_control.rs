//! The creation, deletion and adoption of a workload's pods, without duplicates.
//!
//! Source: `RealPodControl` in `pkg/controller/controller_utils.go`.

use crate::{
    controller_ref,
    error::{Error, ErrorKind, Result},
    expectations::Expectations,
    json,
    writer::{DeleteOptions, Kind, Writer},
};
use futures::{FutureExt, future::join_all};
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::apis::meta::v1::OwnerReference};
use kube::{Api, ResourceExt, api::ListParams, core::Selector};
use luthier_env::{Env, HashMap, MonotonicTime, Rng, lock};
use luthier_kube::{
    ObjectKey, Objects, Recorder, Selects, TrimmedPod, controller_of, key_of, version_of,
};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

/// The length of `generateName` that fits in a generated name, before the random suffix.
pub(crate) const MAX_PREFIX_BYTES: usize = 58;
const SUFFIX_BYTES: usize = 5;
const SUFFIX_ALPHABET: &str = "bcdfghjklmnpqrstvwxz2456789";

/// The maximum number of pods created or deleted for one parent in one reconcile, as in
/// kube-controller-manager.
pub(crate) const BURST_REPLICAS: usize = 500;

/// The time for which a parent creates no pod after its namespace was reported as terminating.
const TERMINATING_NAMESPACE_DELAY: Duration = Duration::from_secs(10);

/// The manager of the pods of one controller's parents.
#[derive(Debug)]
pub(crate) struct PodControl {
    pods: Objects<TrimmedPod>,
    writer: Writer,
    recorder: Recorder,
    expectations: Expectations<ObjectKey>,
    /// A finalizer to add to a pod on adoption and to remove on release.
    finalizer: Option<&'static str>,
    /// A resourceVersion that includes all writes of earlier leaders.
    start_version: OnceLock<u64>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    suffixes: Option<Rng>,
    /// The names of pods whose create got no response, and may still take effect.
    unconfirmed: HashMap<ObjectKey, Vec<String>>,
    /// The parents that `catch_up` has compared with the API server.
    compared: BTreeSet<ObjectKey>,
    /// The UID of each parent in a terminating namespace, and when it may try to create pods again.
    refused: HashMap<ObjectKey, (String, MonotonicTime)>,
}

/// The workload that controls the pods, such as a ReplicaSet or a Job.
#[derive(Debug)]
pub(crate) struct Parent<'a, P> {
    pub(crate) key: &'a ObjectKey,
    pub(crate) object: &'a P,
    pub(crate) owner: OwnerReference,
    pub(crate) selector: &'a Selector,
}

impl PodControl {
    pub(crate) fn new(pods: Objects<TrimmedPod>, writer: Writer, recorder: Recorder) -> Self {
        Self {
            pods,
            writer,
            recorder,
            expectations: Expectations::new(),
            finalizer: None,
            start_version: OnceLock::new(),
            state: Mutex::default(),
        }
    }

    /// Adds `finalizer` to adopted pods and removes it from released ones.
    pub(crate) fn with_finalizer(mut self, finalizer: &'static str) -> Self {
        self.finalizer = Some(finalizer);
        self
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(crate) fn cache(&self) -> &Objects<TrimmedPod> {
        &self.pods
    }

    /// Drops the state kept for a deleted parent.
    pub(crate) fn forget(&self, key: &ObjectKey) {
        self.expectations.forget(key);
        let mut state = self.state();
        state.unconfirmed.remove(key);
        state.compared.remove(key);
        state.refused.remove(key);
    }

    /// Returns the time for which the parent should create no pod, because its namespace is
    /// terminating. Otherwise it would try to replace each pod that is deleted with the namespace.
    pub(crate) fn creation_delay<P>(&self, env: &Env, parent: &Parent<'_, P>) -> Option<Duration> {
        let state = self.state();
        let (uid, until) = state.refused.get(parent.key)?;
        let wait = *until - env.now();
        (*uid == parent.owner.uid && !wait.is_zero()).then_some(wait)
    }

    /// Empties `planned` if there is a [`creation_delay`](Self::creation_delay), and returns that.
    pub(crate) fn postpone<P, T>(
        &self,
        env: &Env,
        parent: &Parent<'_, P>,
        planned: &mut Vec<T>,
    ) -> Option<Duration> {
        if planned.is_empty() {
            return None;
        }

        let wait = self.creation_delay(env, parent)?;
        planned.clear();
        Some(wait)
    }

    /// Returns whether [`catch_up`](Self::catch_up) has nothing to wait for but own writes.
    ///
    /// Catching up may take requests, so a parent whose plan changes nothing goes without it. Ask
    /// before reading the pods for that plan.
    pub(crate) fn is_caught_up(&self, key: &ObjectKey) -> bool {
        let has_observed = |start: &u64| self.pods.observed(*start).now_or_never().is_some();
        let is_compared = self.state().compared.contains(key);
        is_compared || self.start_version.get().is_some_and(has_observed)
    }

    /// Like [`wait_for_own_writes`](Self::wait_for_own_writes), but also waits for the writes of
    /// earlier leaders: the cache is older than this term, and may lag behind them.
    pub(crate) async fn catch_up<P: Kind>(&self, parent: &Parent<'_, P>) -> Result<()> {
        if !self.state().compared.contains(parent.key) {
            let start = self.start_version(parent.key).await?;
            if self.pods.observed(start).now_or_never().is_none() {
                self.expectations.begin(parent.key);
            }
            self.state().compared.insert(parent.key.clone());
        }
        self.wait_for_own_writes(parent).await
    }

    async fn start_version(&self, key: &ObjectKey) -> Result<u64> {
        if let Some(version) = self.start_version.get() {
            return Ok(*version);
        }
        let api = Api::<Pod>::namespaced(self.writer.client().clone(), &key.namespace);
        let page = api.list_metadata(&ListParams::default().limit(1)).await;
        let page = page.map_err(|e| Error::api("list the pods of", key, e))?;
        let version = page.metadata.resource_version.and_then(|v| v.parse().ok());
        Ok(*self.start_version.get_or_init(|| version.unwrap_or(0)))
    }

    /// Waits until the cache has observed this controller's earlier writes for the parent.
    pub(crate) async fn wait_for_own_writes<P: Kind>(&self, parent: &Parent<'_, P>) -> Result<()> {
        let (mut last, uncertain) = self.expectations.last(parent.key);
        if uncertain {
            last = last.max(self.live_version(parent).await?);
            self.expectations.end(parent.key, last, true);
        }
        if last > 0 {
            self.pods.observed(last).await;
        }
        Ok(())
    }

    /// Returns the newest resourceVersion among the parent's pods on the API server, and records
    /// cached pods that no longer exist as deleted.
    async fn live_version<P: Kind>(&self, parent: &Parent<'_, P>) -> Result<u64> {
        let cached = controller_ref::dependents(&self.pods, parent.object);
        let api = Api::<Pod>::namespaced(self.writer.client().clone(), &parent.key.namespace);
        let live = api
            .list_metadata(&ListParams::default().labels_from(parent.selector))
            .await
            .map_err(|e| Error::api("list the pods of", parent.key, e))?;
        let mut newest = live.iter().map(version_of).max().unwrap_or(0);
        let listed: BTreeSet<_> = live.iter().map(|p| &p.metadata.uid).collect();
        for pod in cached.iter().filter(|p| !listed.contains(&p.metadata.uid)) {
            // It may only have lost its labels.
            match self.writer.get_live(&**pod).await? {
                Some(live) => newest = newest.max(version_of(&live)),
                None => self.expectations.deleted(parent.key, uid(pod)),
            }
        }
        Ok(newest)
    }

    /// Adopts and releases pods by the parent's selector, and returns those that it then controls.
    /// Only pods that `wanted` accepts are considered. Pods known to be deleted are omitted.
    pub(crate) async fn claim<P: Kind + Selects>(
        &self,
        parent: &Parent<'_, P>,
        wanted: impl Fn(&TrimmedPod) -> bool,
    ) -> Result<Vec<Arc<TrimmedPod>>> {
        let mut all = controller_ref::find(&self.pods, parent.object, parent.selector, wanted);
        self.expectations
            .remove_deleted(parent.key, &mut all.claimed, |p| uid(p));
        let adopts = !all.adopt.is_empty();
        let (object, selector) = (parent.object, parent.selector);
        let claimed =
            controller_ref::adopt_and_release(&self.writer, object, selector, self.finalizer, all)
                .await?;
        if adopts {
            let newest = claimed.iter().map(|p| version_of(&**p)).max();
            self.expectations
                .record_write(parent.key, newest.unwrap_or(0));
        }
        Ok(claimed)
    }

    /// Creates pods in slow-start batches of 1, 2, 4 and so on, so that a rejection costs one
    /// request and not hundreds.
    ///
    /// Returns the number of pods created, and the first error. A terminating namespace is not an
    /// error.
    pub(crate) async fn create<P: Kind>(
        &self,
        env: &Env,
        parent: &Parent<'_, P>,
        pods: Vec<Pod>,
    ) -> (usize, Result<()>) {
        self.create_encoded(env, parent, pods, &|pod| json::to_bytes(pod))
            .await
    }

    /// Like [`create`](Self::create), for `count` copies of a pod. Its spec is encoded only once.
    pub(crate) async fn create_replicas<P: Kind>(
        &self,
        env: &Env,
        parent: &Parent<'_, P>,
        mut pod: Pod,
        count: usize,
    ) -> Result<()> {
        let spec = json::to_bytes(&pod.spec.take().unwrap_or_default());
        let encode = |pod: &Pod| json::with_field(pod, "spec", &spec);
        self.create_encoded(env, parent, vec![pod; count], &encode)
            .await
            .1
    }

    async fn create_encoded<P: Kind>(
        &self,
        env: &Env,
        parent: &Parent<'_, P>,
        mut pods: Vec<Pod>,
        encode: &(dyn Fn(&Pod) -> Vec<u8> + Sync),
    ) -> (usize, Result<()>) {
        if pods.is_empty() {
            return (0, Ok(()));
        }
        let mut certain = self.expectations.begin(parent.key);
        let (mut created_count, mut highest, mut first_error, mut stop) = (0, 0, None, false);
        let mut rest = &mut pods[..];
        let mut size = 1;
        while !rest.is_empty() && !stop {
            let (batch, later) = rest.split_at_mut(size.min(rest.len()));
            self.assign_names(env, parent.key, batch);
            let creations = batch.iter().map(|p| self.create_one(parent, p, encode(p)));
            let results = join_all(creations).await;
            for (pod, result) in batch.iter().zip(results) {
                match result {
                    Ok(version) => {
                        created_count += 1;
                        highest = highest.max(version);
                        self.recorder.normal(
                            parent.object,
                            "SuccessfulCreate",
                            format!("Created pod: {}", pod.name_any()),
                        );
                    }
                    Err(e) => {
                        stop = true;
                        if e.kind() == ErrorKind::Unavailable {
                            certain = false;
                            self.record_unconfirmed(parent.key, pod);
                        }
                        if e.is_namespace_terminating() {
                            let until = env.now() + TERMINATING_NAMESPACE_DELAY;
                            let refusal = (parent.owner.uid.clone(), until);
                            self.state().refused.insert(parent.key.clone(), refusal);
                        } else {
                            self.recorder.warning(
                                parent.object,
                                "FailedCreate",
                                format!("Error creating: {}", e.message()),
                            );
                            first_error.get_or_insert(e);
                        }
                    }
                }
            }
            (rest, size) = (later, size * 2);
        }
        self.expectations.end(parent.key, highest, certain);
        (created_count, first_error.map_or(Ok(()), Err))
    }

    /// Completes `generateName` here instead of in the API server, which makes a create
    /// idempotent: a request that is repeated, or that arrives after its replacement, gets a 409.
    fn assign_names(&self, env: &Env, parent: &ObjectKey, pods: &mut [Pod]) {
        let mut state = self.state();
        let mut retries = state.unconfirmed.remove(parent).unwrap_or_default();
        let is_free = |name: &str| {
            let key = ObjectKey::new(&parent.namespace, name);
            self.pods.get(&key).is_none()
        };
        retries.retain(|name| is_free(name));
        // Each leadership term needs its own random stream, even if streams are seeded by name
        // alone.
        let suffixes = state
            .suffixes
            .get_or_insert_with(|| env.rng(&format!("pod-names/{}", env.wall().0)));
        let mut taken = BTreeSet::new();
        for pod in pods.iter_mut().filter(|p| p.metadata.name.is_none()) {
            let prefix = pod.metadata.generate_name.as_deref().unwrap_or("");
            let prefix = prefix.get(..MAX_PREFIX_BYTES).unwrap_or(prefix);
            let fits = |n: &String| {
                n.strip_prefix(prefix)
                    .is_some_and(|s| s.len() == SUFFIX_BYTES)
            };
            let mut retry = retries.iter().position(fits).map(|i| retries.remove(i));
            pod.metadata.name = Some(loop {
                let random = || prefix.to_owned() + &suffixes.text(SUFFIX_ALPHABET, SUFFIX_BYTES);
                let name = retry.take().unwrap_or_else(random);
                if is_free(&name) && taken.insert(name.clone()) {
                    break name;
                }
            });
        }
        if !retries.is_empty() {
            state.unconfirmed.insert(parent.clone(), retries);
        }
    }

    fn record_unconfirmed(&self, parent: &ObjectKey, pod: &Pod) {
        let mut state = self.state();
        let names = state.unconfirmed.entry(parent.clone()).or_default();
        if pod.metadata.generate_name.is_some() {
            names.push(pod.name_any());
            names.drain(..names.len().saturating_sub(BURST_REPLICAS));
        }
    }

    /// Creates a pod and returns its resourceVersion. An earlier attempt may have created it.
    async fn create_one<P: Kind>(
        &self,
        parent: &Parent<'_, P>,
        pod: &Pod,
        body: Vec<u8>,
    ) -> Result<u64> {
        let conflict = match self
            .writer
            .create_encoded(pod, body, "its controller lacks a pod")
            .await
        {
            Ok(version) => return Ok(version),
            Err(e) if e.has_code(409) => e,
            Err(e) => return Err(e),
        };
        let key = key_of(pod);
        let live: Option<TrimmedPod> = self.writer.get(Some(&key.namespace), &key.name).await?;
        live.filter(|p| controller_of(p).is_some_and(|c| c.uid == parent.owner.uid))
            .map(|p| version_of(&p))
            .ok_or(conflict)
    }

    /// Deletes pods concurrently.
    ///
    /// # Errors
    /// The first failure. The other deletions are still attempted.
    pub(crate) async fn delete<P: Kind>(
        &self,
        parent: &Parent<'_, P>,
        pods: &[Arc<TrimmedPod>],
        reason: &str,
    ) -> Result<()> {
        if pods.is_empty() {
            return Ok(());
        }
        let mut highest = 0;
        let mut certain = self.expectations.begin(parent.key);
        let results = join_all(
            pods.iter()
                .map(|p| self.writer.delete(&**p, DeleteOptions::because(reason))),
        )
        .await;
        let mut first_error = Ok(());
        for (pod, result) in pods.iter().zip(results) {
            match result {
                Ok(version) => {
                    highest = highest.max(version);
                    if version == 0 {
                        self.expectations.deleted(parent.key, uid(pod));
                    }
                    let note = format!("Deleted pod: {}", pod.name_any());
                    self.recorder
                        .normal(parent.object, "SuccessfulDelete", note);
                }
                Err(e) => {
                    certain &= e.kind() != ErrorKind::Unavailable;
                    self.recorder.warning(
                        parent.object,
                        "FailedDelete",
                        format!("Error deleting: {}", e.message()),
                    );
                    first_error = first_error.and(Err(e));
                }
            }
        }
        self.expectations.end(parent.key, highest, certain);
        first_error
    }

    /// Returns whether this controller has written a pod of the parent, or may have.
    pub(crate) fn has_written(&self, key: &ObjectKey) -> bool {
        self.expectations.last(key) != (0, false)
    }

    /// Records that a pod of the parent was written at `version`, so that the next reconcile sees
    /// it.
    pub(crate) fn record_write(&self, key: &ObjectKey, version: u64) {
        self.expectations.record_write(key, version);
    }
}

fn uid(pod: &TrimmedPod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or("")
}

/// Logs why a plan deletes a pod, and returns the pod.
pub(crate) fn condemn(pod: &Arc<TrimmedPod>, reason: &str) -> Arc<TrimmedPod> {
    tracing::debug!(pod = ?luthier_kube::key_of(&**pod), reason, "choosing a pod to delete");
    pod.clone()
}
