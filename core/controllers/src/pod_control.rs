//! How loops make, delete and claim the pods of a parent, and never twice.

use crate::{
    claims,
    error::{Error, ErrorKind, Result},
    own_writes::OwnWrites,
    writer::{Delete, Kind, Writer},
};
use futures::{FutureExt, future::join_all};
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::apis::meta::v1::OwnerReference};
use kube::{Api, ResourceExt, api::ListParams, core::Selector};
use luthier_env::{Env, HashMap, Rng};
use luthier_kube::{ObjectKey, Objects, Recorder, controller_of, key_of, version_of};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

/// The length of `generateName` that fits in a generated name, before the random suffix.
pub(crate) const MAX_PREFIX_BYTES: usize = 58;
const SUFFIX_BYTES: usize = 5;
const SUFFIX_ALPHABET: &str = "bcdfghjklmnpqrstvwxz2456789";

/// The most pods made or deleted for one parent in one turn, as kube-controller-manager has it.
pub(crate) const BURST: usize = 500;

/// The pods of all parents of one loop.
#[derive(Debug)]
pub(crate) struct PodControl {
    pods: Objects<Pod>,
    writer: Writer,
    recorder: Recorder,
    own: OwnWrites<ObjectKey>,
    /// Added to a pod on adoption and removed on release.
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
}

/// The parent for which something is done.
#[derive(Debug)]
pub(crate) struct Parent<'a, P> {
    pub(crate) key: &'a ObjectKey,
    pub(crate) object: &'a P,
    pub(crate) owner: OwnerReference,
    pub(crate) selector: &'a Selector,
}

impl PodControl {
    pub(crate) fn new(pods: Objects<Pod>, writer: Writer, recorder: Recorder) -> Self {
        Self {
            pods,
            writer,
            recorder,
            own: OwnWrites::new(),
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
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn cache(&self) -> &Objects<Pod> {
        &self.pods
    }

    /// The parent is gone.
    pub(crate) fn forget(&self, key: &ObjectKey) {
        self.own.forget(key);
        let mut state = self.state();
        state.unconfirmed.remove(key);
        state.compared.remove(key);
    }

    /// Like [`settled`](Self::settled), and also waits for what earlier leaders did: the cache is
    /// older than this term, and may lag behind their writes.
    pub(crate) async fn catch_up<P: Kind>(&self, parent: &Parent<'_, P>) -> Result<()> {
        if !self.state().compared.contains(parent.key) {
            let start = self.start_version(parent.key).await?;
            if self.pods.observed(start).now_or_never().is_none() {
                self.own.begin(parent.key);
            }
            self.state().compared.insert(parent.key.clone());
        }
        self.settled(parent).await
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

    /// Waits until the cache has seen what was done for this parent before.
    pub(crate) async fn settled<P: Kind>(&self, parent: &Parent<'_, P>) -> Result<()> {
        let (mut last, unsure) = self.own.last(parent.key);
        if unsure {
            last = last.max(self.live_version(parent).await?);
            self.own.end(parent.key, last, true);
        }
        if last > 0 {
            self.pods.observed(last).await;
        }
        Ok(())
    }

    /// Returns the newest resourceVersion among the parent's pods on the API server, and notes
    /// cached pods that no longer exist.
    async fn live_version<P: Kind>(&self, parent: &Parent<'_, P>) -> Result<u64> {
        let cached = claims::dependents(&self.pods, parent.object);
        let api = Api::<Pod>::namespaced(self.writer.client().clone(), &parent.key.namespace);
        let live = api
            .list_metadata(&ListParams::default().labels_from(parent.selector))
            .await
            .map_err(|e| Error::api("list the pods of", parent.key, e))?;
        let mut newest = live.iter().map(version_of).max().unwrap_or(0);
        let listed: BTreeSet<_> = live.iter().map(|p| &p.metadata.uid).collect();
        for pod in cached.iter().filter(|p| !listed.contains(&p.metadata.uid)) {
            // It may only have lost its labels.
            match self.writer.fresh(&**pod).await? {
                Some(live) => newest = newest.max(version_of(&live)),
                None => self.own.deleted(parent.key, uid(pod)),
            }
        }
        Ok(newest)
    }

    /// The pods of the parent that match its selector, after those that match newly were adopted and others let go.
    /// Only pods for which `wanted` holds are claimed. Pods that are known to be gone are left out.
    pub(crate) async fn claim<P: Kind>(
        &self,
        parent: &Parent<'_, P>,
        wanted: impl Fn(&Pod) -> bool,
    ) -> Result<Vec<Arc<Pod>>> {
        let mut all = claims::find(&self.pods, parent.object, parent.selector, wanted);
        self.own
            .without_deleted(parent.key, &mut all.mine, |p| uid(p));
        let adopts = !all.adopt.is_empty();
        let (object, selector) = (parent.object, parent.selector);
        let mine = claims::settle(&self.writer, object, selector, self.finalizer, all).await?;
        if adopts {
            let newest = mine.iter().map(|p| version_of(&**p)).max();
            self.own.wrote(parent.key, newest.unwrap_or(0));
        }
        Ok(mine)
    }

    /// Makes pods, first one, then two, four and so on, so that a refusal costs one request and not hundreds.
    ///
    /// Returns how many were made, and the first refusal. That the namespace is being deleted is none.
    pub(crate) async fn create<P: Kind>(
        &self,
        env: &Env,
        parent: &Parent<'_, P>,
        mut pods: Vec<Pod>,
    ) -> (usize, Result<()>) {
        if pods.is_empty() {
            return (0, Ok(()));
        }
        let mut sure = self.own.begin(parent.key);
        let (mut made, mut highest, mut refused, mut stop) = (0, 0, None, false);
        let (mut rest, mut size) = (&mut pods[..], 1);
        while !rest.is_empty() && !stop {
            let (batch, later) = rest.split_at_mut(size.min(rest.len()));
            self.assign_names(env, parent.key, batch);
            let answers = join_all(batch.iter().map(|p| self.create_one(parent, p))).await;
            for (pod, answer) in batch.iter().zip(answers) {
                match answer {
                    Ok(version) => {
                        made += 1;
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
                            sure = false;
                            self.note_unconfirmed(parent.key, pod);
                        }
                        if !e.is_namespace_ending() {
                            self.recorder.warning(
                                parent.object,
                                "FailedCreate",
                                format!("Error creating: {}", e.message()),
                            );
                            refused.get_or_insert(e);
                        }
                    }
                }
            }
            (rest, size) = (later, size * 2);
        }
        self.own.end(parent.key, highest, sure);
        (made, refused.map_or(Ok(()), Err))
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
        // Each term needs a stream of its own, also where streams depend on their names alone.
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

    fn note_unconfirmed(&self, parent: &ObjectKey, pod: &Pod) {
        let mut state = self.state();
        let names = state.unconfirmed.entry(parent.clone()).or_default();
        if pod.metadata.generate_name.is_some() {
            names.push(pod.name_any());
            names.drain(..names.len().saturating_sub(BURST));
        }
    }

    /// Creates a pod and returns its resourceVersion. An earlier attempt may have created it.
    async fn create_one<P: Kind>(&self, parent: &Parent<'_, P>, pod: &Pod) -> Result<u64> {
        let conflict = match self.writer.create_plain(pod).await {
            Ok(created) => return Ok(version_of(&created)),
            Err(e) if e.has_code(409) => e,
            Err(e) => return Err(e),
        };
        let key = key_of(pod);
        let live: Option<Pod> = self.writer.get(Some(&key.namespace), &key.name).await?;
        live.filter(|p| controller_of(p).is_some_and(|c| c.uid == parent.owner.uid))
            .map(|p| version_of(&p))
            .ok_or(conflict)
    }

    /// Deletes pods, all at once.
    ///
    /// # Errors
    /// The first refusal; the others are tried all the same.
    pub(crate) async fn delete<P: Kind>(
        &self,
        parent: &Parent<'_, P>,
        pods: &[Arc<Pod>],
    ) -> Result<()> {
        if pods.is_empty() {
            return Ok(());
        }
        let (mut highest, mut sure) = (0, self.own.begin(parent.key));
        let answers = join_all(
            pods.iter()
                .map(|p| self.writer.delete(&**p, Delete::default())),
        )
        .await;
        let mut refused = Ok(());
        for (pod, answer) in pods.iter().zip(answers) {
            match answer {
                Ok(version) => {
                    highest = highest.max(version);
                    if version == 0 {
                        self.own.deleted(parent.key, uid(pod));
                    }
                    let note = format!("Deleted pod: {}", pod.name_any());
                    self.recorder
                        .normal(parent.object, "SuccessfulDelete", note);
                }
                Err(e) => {
                    sure &= e.kind() != ErrorKind::Unavailable;
                    self.recorder.warning(
                        parent.object,
                        "FailedDelete",
                        format!("Error deleting: {}", e.message()),
                    );
                    refused = refused.and(Err(e));
                }
            }
        }
        self.own.end(parent.key, highest, sure);
        refused
    }

    /// Notes that a pod of the parent was written at `version`, so that the next turn sees it.
    pub(crate) fn wrote(&self, key: &ObjectKey, version: u64) {
        self.own.wrote(key, version);
    }
}

fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or("")
}
