//! The node's pods from both sources, and the requests that other parts of the kubelet make of
//! their workers.

use crate::{
    agent::{
        config::PodConfig,
        worker_handle::{HeldPod, Snapshot, WorkerHandle, WorkerRequest},
        write_limit::WriteQueue,
    },
    lifecycle::{record::Termination, stage::Stage},
    spec::{self, is_mirror, rejection::Rejection, uid_of},
};
use futures::{Stream, stream};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::{Cache, Delta, MemoryCache};
use luthier_env::lock;
use luthier_kube::{ObjectKey, Objects, version_of};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex},
};
use tokio::sync::Notify;

type Gate = Box<dyn Fn(&Pod) -> Result<(), Rejection> + Send + Sync>;

/// The origin of a pod. Each has its own control loop, because static pods cannot wait for the API.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Api,
    Static,
}

/// A pod that is on this node, or is being cleaned up.
#[derive(Clone, Debug, Default)]
pub(crate) struct Entry {
    /// The pod's key in its source. `None` for an orphan that is only in the runtime or on disk.
    pub(crate) key: Option<ObjectKey>,
    pub(crate) worker: Arc<WorkerHandle>,
}

/// The UIDs that one control loop is asked to sync.
#[derive(Default)]
struct SyncRequests {
    uids: Mutex<BTreeSet<String>>,
    added: Notify,
}

/// The registry of the node's pods.
pub(crate) struct PodManager {
    pub(crate) config: PodConfig,
    pub(crate) memory_capacity: u64,
    node_name: String,
    pub(crate) api: Objects<Pod>,
    /// The static pods. Their workers write statuses and deletions here, as others do to the API.
    pub(crate) statics: Arc<MemoryCache<ObjectKey, Pod>>,
    /// Held while an object in `statics` is read, changed and written back.
    static_update: Mutex<()>,
    /// The entries, by pod UID.
    pub(crate) entries: Mutex<BTreeMap<String, Entry>>,
    gates: Mutex<Vec<Gate>>,
    sync_requests: [SyncRequests; 2],
    /// Notified after each sync.
    pub(crate) synced: Notify,
    /// Notified when the CPU that the active Burstable pods request has changed.
    pub(crate) requests_changed: Notify,
    /// Each status write and deletion waits for its turn here.
    pub(crate) writes: WriteQueue,
}

impl fmt::Debug for PodManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PodManager")
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

impl PodManager {
    pub(crate) fn new(
        node_name: &str,
        api: Objects<Pod>,
        config: PodConfig,
        memory_capacity: u64,
    ) -> Self {
        let writes = WriteQueue::new(config.write_limit.clone());
        Self {
            config,
            memory_capacity,
            node_name: node_name.to_owned(),
            api,
            statics: Arc::default(),
            static_update: Mutex::default(),
            entries: Mutex::default(),
            gates: Mutex::default(),
            sync_requests: Default::default(),
            synced: Notify::new(),
            requests_changed: Notify::new(),
            writes,
        }
    }

    /// Returns the node's pods, with static pods in place of their mirrors.
    pub(crate) fn all(&self) -> Vec<Arc<Pod>> {
        let mut all = self.api.by_index("node", &self.node_name);
        all.retain(|pod| !is_mirror(pod));
        all.extend(self.statics.list());
        all
    }

    /// Returns the admitted pods that have not ended, with their allocated resources.
    pub(crate) fn active(&self) -> Vec<Arc<Pod>> {
        let entries = lock(&self.entries).clone();
        let active = entries.iter().filter_map(|(uid, entry)| {
            let worker = entry.worker.snapshot();
            if !worker.is_active() {
                return None;
            }
            match worker.held {
                HeldPod::Nothing => None,
                HeldPod::Synced(pod) => Some(pod),
                HeldPod::Resting { .. } => self.current(entry.key.as_ref()?, uid),
            }
        });
        active.collect()
    }

    /// Returns the images that the workers' pods need, without reading the pods that rest. It may
    /// lack those of a change that the cache has not delivered yet.
    pub(crate) fn needed_images(&self) -> BTreeSet<String> {
        let entries = lock(&self.entries).clone();
        let mut images = BTreeSet::new();
        for (uid, entry) in entries {
            if let HeldPod::Resting { images: needed, .. } = entry.worker.snapshot().held {
                images.extend(needed.iter().cloned());
                continue;
            }
            let pod = entry.key.and_then(|key| self.current(&key, &uid));
            images.extend(pod.iter().flat_map(|pod| spec::needed_images(pod)));
        }
        images
    }

    /// Returns the version of a pod that was synced last, with its allocated resources. Returns
    /// `None` for the moment between a change of a resting pod and the sync that follows.
    pub(crate) fn last_synced(&self, uid: &str) -> Option<Arc<Pod>> {
        let entry = lock(&self.entries).get(uid)?.clone();
        match entry.worker.snapshot().held {
            HeldPod::Nothing => None,
            HeldPod::Synced(pod) => Some(pod),
            HeldPod::Resting { version, .. } => {
                let current = self.current(&entry.key?, uid);
                current.filter(|pod| version_of(&**pod) == version)
            }
        }
    }

    /// Returns the state that a pod's worker has published.
    pub(crate) fn snapshot(&self, uid: &str) -> Option<Snapshot> {
        self.worker(uid).map(|worker| worker.snapshot())
    }

    /// Returns the newest version of a pod that has an entry.
    pub(crate) fn by_uid(&self, uid: &str) -> Option<Arc<Pod>> {
        self.current(&self.key(uid)?, uid)
    }

    pub(crate) fn key(&self, uid: &str) -> Option<ObjectKey> {
        lock(&self.entries).get(uid)?.key.clone()
    }

    /// Returns the handle of a pod's worker, and creates the pod's entry if it has none.
    pub(crate) fn register(&self, uid: &str) -> Arc<WorkerHandle> {
        let mut entries = lock(&self.entries);
        entries.entry(uid.to_owned()).or_default().worker.clone()
    }

    /// Removes the entry of a pod of which nothing is left.
    pub(crate) fn unregister(&self, uid: &str) {
        let entry = lock(&self.entries).remove(uid);
        if entry.is_some_and(|entry| entry.worker.snapshot().active_burstable_millicores() != 0) {
            self.requests_changed.notify_one();
        }
    }

    /// Sends a change of an API pod to its worker. The caller triggers the sync.
    pub(crate) fn receive(&self, delta: &Delta<Pod>) {
        let (old, new) = match delta {
            Delta::Upsert { old, new } => (old.as_ref(), Some(new)),
            Delta::Delete(old) => (Some(old), None),
            _ => return,
        };

        if let Some(old) = old
            && let Some(worker) = self.worker(uid_of(old))
        {
            worker.requests.send(WorkerRequest::Superseded(old.clone()));
        }
        if let Some(new) = new.filter(|new| !is_mirror(new)) {
            let worker = self.register(uid_of(new));
            let version = version_of(&**new);
            if version > 0 {
                worker.requests.send(WorkerRequest::Delivered(version));
            }
        }
    }

    /// Returns the CPU that the active Burstable pods request.
    pub(crate) fn burstable_millicores(&self) -> i128 {
        let entries = lock(&self.entries);
        let workers = entries.values().map(|entry| entry.worker.snapshot());
        workers.map(|w| w.active_burstable_millicores()).sum()
    }

    /// Returns a pod of this node. The name or UID of a mirror pod gives its static pod.
    pub(crate) fn get(&self, namespace: &str, name: &str, uid: Option<&str>) -> Option<Arc<Pod>> {
        let key = ObjectKey::new(namespace, name);
        let has_uid = |pod: &Arc<Pod>| uid.is_none_or(|uid| uid_of(pod) == uid);
        match self.in_api(&key).filter(has_uid) {
            Some(pod) if is_mirror(&pod) => self.statics.get(&key),
            Some(pod) => Some(pod),
            None => self.statics.get(&key).filter(has_uid),
        }
    }

    /// Asks a pod's worker to stop it. The future waits until its containers and sandbox have
    /// stopped, and can be dropped. A later request can only shorten the grace period.
    pub(crate) fn terminate<'a>(
        &'a self,
        uid: &str,
        termination: Termination,
    ) -> impl Future<Output = ()> + use<'a> {
        self.request_termination(uid, termination);
        let uid = uid.to_owned();
        async move {
            self.until(&uid, Stage::has_ended).await;
        }
    }

    /// Waits until a pod's final status is written and, if it was evicted, its storage is freed.
    pub(crate) async fn settled(&self, uid: &str) {
        self.until(uid, Stage::is_settled).await;
    }

    /// Adds a check that each new pod must pass.
    pub(crate) fn add_gate(
        &self,
        gate: impl Fn(&Pod) -> Result<(), Rejection> + Send + Sync + 'static,
    ) {
        lock(&self.gates).push(Box::new(gate));
    }

    /// Returns whether the pod with this UID belongs to the loop of static pods.
    pub(crate) fn is_static_uid(&self, uid: &str) -> bool {
        self.config.static_pod_path.is_some() && spec::is_static_uid(uid)
    }

    pub(crate) fn check_gates(&self, pod: &Pod) -> Result<(), Rejection> {
        lock(&self.gates).iter().try_for_each(|gate| gate(pod))
    }

    pub(crate) fn request_termination(&self, uid: &str, termination: Termination) {
        if let Some(worker) = self.worker(uid) {
            worker.requests.send(WorkerRequest::Terminate(termination));
            self.request_sync(uid);
        }
    }

    pub(crate) fn request_sync(&self, uid: &str) {
        let requests = &self.sync_requests[self.source(uid) as usize];
        lock(&requests.uids).insert(uid.to_owned());
        requests.added.notify_one();
    }

    pub(crate) fn sync_requests(
        self: Arc<Self>,
        source: Source,
    ) -> impl Stream<Item = Vec<String>> {
        stream::unfold(self, move |pods| async move {
            let requests = &pods.sync_requests[source as usize];
            requests.added.notified().await;
            let uids = std::mem::take(&mut *lock(&requests.uids));
            Some((Vec::from_iter(uids), pods))
        })
    }

    pub(crate) fn source(&self, uid: &str) -> Source {
        if self.is_static_uid(uid) {
            Source::Static
        } else {
            Source::Api
        }
    }

    /// Returns the newest version of a pod from its source.
    pub(crate) fn current(&self, key: &ObjectKey, uid: &str) -> Option<Arc<Pod>> {
        let pod = match self.source(uid) {
            Source::Api => self.api.get(key),
            Source::Static => self.statics.get(key),
        };
        pod.filter(|pod| uid_of(pod) == uid)
    }

    /// Returns the API's pod with this key if it is bound to this node.
    pub(crate) fn in_api(&self, key: &ObjectKey) -> Option<Arc<Pod>> {
        let pod = self.api.get(key)?;
        (pod.spec.as_ref()?.node_name.as_ref() == Some(&self.node_name)).then_some(pod)
    }

    pub(crate) fn update_static(&self, key: ObjectKey, change: impl FnOnce(&mut Pod)) {
        let _exclusive = lock(&self.static_update);
        if let Some(pod) = self.statics.get(&key) {
            let mut pod = Arc::unwrap_or_clone(pod);
            change(&mut pod);
            self.statics.put(key, pod);
        }
    }

    fn worker(&self, uid: &str) -> Option<Arc<WorkerHandle>> {
        lock(&self.entries)
            .get(uid)
            .map(|entry| entry.worker.clone())
    }

    /// Waits until `is_done` holds or the pod is gone.
    async fn until(&self, uid: &str, is_done: fn(&Stage) -> bool) {
        loop {
            let synced = self.synced.notified();
            if self
                .snapshot(uid)
                .is_none_or(|worker| is_done(&worker.stage))
            {
                return;
            }
            synced.await;
        }
    }
}
