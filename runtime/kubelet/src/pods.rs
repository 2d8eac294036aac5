//! The loop that keeps this node's pods as the API wants them, keyed by pod UID.
//!
//! Each look at a pod reads what the runtime has, decides ([`compute_pod_actions`](crate::compute_pod_actions)), and starts
//! what takes time as a child of the key; the child's end brings the next look. So a slow pod holds up no other, and an
//! agent that was restarted simply goes on from what it sees.
//!
//! | child | what it does |
//! |---|---|
//! | `work` | sandbox, network, volumes, containers: one at a time for each pod |
//! | `stop <id>` | preStop hook and stop signal of one container |
//! | `sandbox` | takes network, mounts and sandbox away once nothing runs |
//! | `probe <question> <id>` | asks until the probe's word changes |
//! | `status`, `delete` | writes to the API, waits until the cache has it |
//! | `refresh` | keeps mounted files up to date while the pod runs |
//! | `node` | reads the Node before a pod is rejected because of it |
//! | `resize` | applies allocated resources to running containers |
//! | `storage`, `reclaim` | measures disk usage until a limit is exceeded; frees it after the eviction |
//! | `checkpoint` | removes the checkpoint of a pod that ends |
//! | `remove` | forgets a pod that the API no longer has |

mod admit;
mod files;
mod known;
mod look;
mod probing;
mod report;
mod resize;
mod storage;
mod work;

#[cfg(test)]
mod tests;

pub(crate) use files::node_references;
pub(crate) use look::deadline;

use crate::agent::Agent;
use async_trait::async_trait;
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Pod;
use known::{Known, lock};
use look::Look;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{ObjectKey, Objects, key_of};
use luthier_runtime::{Error, Hint};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// See the [module](self).
#[derive(Debug)]
pub(crate) struct Pods {
    agent: Arc<Agent>,
    pods: Objects<Pod>,
    entries: Arc<Mutex<BTreeMap<String, Entry>>>,
}

/// A pod that this node has, or had a moment ago.
#[derive(Clone, Debug, Default)]
struct Entry {
    /// Where the API has it; `None` for one that only the runtime or the disk knows.
    key: Option<ObjectKey>,
    known: Arc<Mutex<Known>>,
}

impl Pods {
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
impl ControlLoop for Pods {
    type Key = String;
    type Error = Error;

    fn name(&self) -> &'static str {
        "pods"
    }

    fn sources(&self, s: &mut Sources<String>) {
        let (entries, ledger) = (self.entries.clone(), self.agent.ledger.clone());
        let here = self.pods.subscribe_index("node", &self.agent.name);
        s.deltas(here, move |pod: &Pod| {
            let uid = uid_of(pod);
            lock(&ledger).observe(pod);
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
                            tracing::warn!("the runtime does not tell its pods: {e}");
                            Vec::new()
                        }
                    },
                }
            }
        }));
        s.stream(self.agent.network.clone().broken_pods());
        // Folders of pods that are gone, left by an agent that was killed while it removed them
        let folders = self.agent.root.as_ref().map(|root| root.join("pods"));
        let left = folders.and_then(|f| std::fs::read_dir(f).ok());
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
        let look = Look {
            agent: &self.agent,
            pods: &self.pods,
            cx,
            view,
            known: entry.known,
        };
        match pod.filter(|p| p.metadata.uid.as_ref() == Some(uid)) {
            Some(pod) => Ok(look.tend(pod).await),
            None => {
                lock(&self.agent.ledger).release(uid);
                if look.forget() {
                    lock(&self.entries).remove(uid);
                }
                Ok(Next::Done)
            }
        }
    }
}
