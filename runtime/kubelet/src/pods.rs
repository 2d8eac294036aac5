//! The pod workers: the control loop that syncs this node's pods, keyed by pod UID.
//!
//! Each sync reads the runtime status, calls [`compute_pod_actions`](crate::compute_pod_actions),
//! and starts slow operations as child tasks of the key. The end of a child task triggers the next
//! sync. So a slow pod blocks no other, and a restarted agent resumes from the observed state.
//!
//! | child task | purpose |
//! |---|---|
//! | `work` | sets up sandbox, network, volumes and containers; one at a time for each pod |
//! | `stop <id>` | runs the preStop hook of one container and stops it |
//! | `sandbox` | tears down network, mounts and sandbox once no container runs |
//! | `probe <type> <id>` | runs a probe until its result changes |
//! | `status`, `delete` | writes to the API and waits until the cache has the write |
//! | `refresh` | keeps mounted files up to date while the pod runs |
//! | `node` | reads the Node before a pod is rejected because of it |
//! | `resize` | applies allocated resources to running containers |
//! | `storage`, `reclaim` | measures disk usage until a limit is exceeded; frees it after the eviction |
//! | `checkpoint` | removes the checkpoint of a terminating pod |
//! | `remove` | cleans up a pod that was removed from the API |

mod admit;
mod files;
mod pod_sync;
mod probing;
mod report;
mod resize;
mod storage;
mod work;
mod worker_state;

#[cfg(test)]
mod tests;

pub(crate) use files::node_references;
pub(crate) use pod_sync::deadline;

use crate::agent::Agent;
use async_trait::async_trait;
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Pod;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{ObjectKey, Objects, key_of};
use luthier_runtime::{Error, Hint};
use pod_sync::PodSync;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};
use worker_state::{PodWorkerState, lock};

/// The control loop that syncs this node's pods. See the [module documentation](self).
#[derive(Debug)]
pub(crate) struct PodWorkers {
    agent: Arc<Agent>,
    pods: Objects<Pod>,
    entries: Arc<Mutex<BTreeMap<String, Entry>>>,
}

/// A pod that is on this node, or is being cleaned up.
#[derive(Clone, Debug, Default)]
struct Entry {
    /// The pod's key in the API. `None` for an orphan that exists only in the runtime or on disk.
    key: Option<ObjectKey>,
    state: Arc<Mutex<PodWorkerState>>,
}

impl PodWorkers {
    pub(crate) fn new(agent: Arc<Agent>, pods: Objects<Pod>) -> Self {
        Self {
            agent,
            pods,
            entries: Arc::default(),
        }
    }
}

fn uid_of(pod: &Pod) -> String {
    pod.metadata.uid.clone().unwrap_or_default()
}

#[async_trait]
impl ControlLoop for PodWorkers {
    type Key = String;
    type Error = Error;

    fn name(&self) -> &'static str {
        "pods"
    }

    fn sources(&self, s: &mut Sources<String>) {
        let (entries, tracker) = (self.entries.clone(), self.agent.tracker.clone());
        let here = self.pods.subscribe_index("node", &self.agent.name);
        s.deltas(here, move |pod: &Pod| {
            let uid = uid_of(pod);
            lock(&tracker).observe(pod);
            lock(&entries).entry(uid.clone()).or_default().key = Some(key_of(pod));
            vec![uid]
        });
        let runtime = self.agent.runtime.clone();
        s.stream(runtime.hints().then(move |hint| {
            let runtime = runtime.clone();
            async move {
                match hint {
                    Hint::Changed(uid) => vec![uid],
                    _ => match runtime.views().await {
                        Ok(all) => all.into_iter().map(|v| v.pod_uid).collect(),
                        Err(e) => {
                            tracing::warn!("cannot list the runtime's pods: {e}");
                            Vec::new()
                        }
                    },
                }
            }
        }));
        s.stream(self.agent.network.clone().broken_pods());
        // Enqueue all pod directories, to clean up those left by an agent that was killed during
        // removal.
        let directories = self.agent.root.as_ref().map(|root| root.join("pods"));
        let left = directories.and_then(|f| std::fs::read_dir(f).ok());
        let names = left.into_iter().flatten().flatten();
        let uids: Vec<_> = names
            .filter_map(|e| e.file_name().into_string().ok())
            .collect();
        s.stream(stream::iter([uids]));
    }

    async fn reconcile(&self, cx: &Ctx, uid: &String) -> Result<Next, Error> {
        let entry = lock(&self.entries).entry(uid.clone()).or_default().clone();
        let view = self.agent.runtime.view(uid).await?;
        let pod = entry.key.as_ref().and_then(|key| self.pods.get(key));
        let pod_sync = PodSync {
            agent: &self.agent,
            pods: &self.pods,
            cx,
            view,
            state: entry.state,
        };
        match pod.filter(|p| p.metadata.uid.as_ref() == Some(uid)) {
            Some(pod) => Ok(pod_sync.sync_pod(pod).await),
            None => {
                lock(&self.agent.tracker).release(uid);
                if pod_sync.clean_up() {
                    lock(&self.entries).remove(uid);
                }
                Ok(Next::Done)
            }
        }
    }
}
