//! The last known state of each pod.

use crate::api::record::{ContainerRecord, SandboxRecord};
use luthier_env::lock;
use luthier_runtime::{ContainerStatus, HintBroadcaster, PodStatus, SandboxStatus};
use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex},
};

#[derive(Debug, Default)]
pub(crate) struct Cache {
    pods: Mutex<Pods>,
    pub(crate) hints: HintBroadcaster,
}

#[derive(Debug, Default)]
struct Pods {
    by_uid: BTreeMap<String, Arc<Pod>>,
    /// The number of changes to any pod.
    generation: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Pod {
    pub(crate) uid: String,
    pub(crate) generation: u64,
    pub(crate) sandboxes: Vec<Sandbox>,
    pub(crate) containers: Vec<Container>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Sandbox {
    pub(crate) status: SandboxStatus,
    pub(crate) record: SandboxRecord,
    /// The state as the daemon last reported it.
    pub(crate) reported: i32,
    pub(crate) network_namespace: Option<PathBuf>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Container {
    pub(crate) status: ContainerStatus,
    pub(crate) record: ContainerRecord,
    /// The state as the daemon last reported it.
    pub(crate) reported: i32,
}

impl Cache {
    /// Returns a pod, which is empty if it is unknown.
    pub(crate) fn pod(&self, uid: &str) -> Arc<Pod> {
        let pods = lock(&self.pods);
        let empty = || Pod {
            uid: uid.to_owned(),
            generation: pods.generation,
            ..Pod::default()
        };
        pods.by_uid
            .get(uid)
            .cloned()
            .unwrap_or_else(|| Arc::new(empty()))
    }

    pub(crate) fn pods(&self) -> Vec<Arc<Pod>> {
        lock(&self.pods).by_uid.values().cloned().collect()
    }

    /// Returns the pod that has the sandbox or container `id`.
    pub(crate) fn pod_of(&self, id: &str) -> Option<Arc<Pod>> {
        let has = |pod: &&Arc<Pod>| pod.sandbox(id).is_some() || pod.container(id).is_some();
        lock(&self.pods).by_uid.values().find(has).cloned()
    }

    pub(crate) fn sandbox(&self, id: &str) -> Option<Sandbox> {
        self.pod_of(id)?.sandbox(id).cloned()
    }

    pub(crate) fn container(&self, id: &str) -> Option<Container> {
        self.pod_of(id)?.container(id).cloned()
    }

    /// Returns whether `id` is a ready sandbox or a container that has not exited.
    pub(crate) fn is_alive(&self, id: &str) -> bool {
        self.pod_of(id).is_some_and(|pod| {
            pod.sandbox(id).is_some_and(|s| s.status.ready)
                || pod
                    .container(id)
                    .is_some_and(|c| c.status.state.exit().is_none())
        })
    }

    /// Stores a changed pod, and sends its hint.
    pub(crate) fn replace(&self, mut pod: Pod) {
        let uid = pod.uid.clone();
        let mut pods = lock(&self.pods);
        pods.generation += 1;
        pod.generation = pods.generation;
        if pod.sandboxes.is_empty() && pod.containers.is_empty() {
            pods.by_uid.remove(&uid);
        } else {
            pods.by_uid.insert(uid.clone(), Arc::new(pod));
        }
        drop(pods);
        self.hints.changed(&uid);
    }
}

impl Pod {
    pub(crate) fn sandbox(&self, id: &str) -> Option<&Sandbox> {
        self.sandboxes.iter().find(|s| s.status.id.0 == id)
    }

    pub(crate) fn container(&self, id: &str) -> Option<&Container> {
        self.containers.iter().find(|c| c.status.id.0 == id)
    }

    pub(crate) fn status(&self) -> PodStatus {
        let mut status = PodStatus::new(&self.uid);
        status.generation = self.generation;
        status.sandboxes = self.sandboxes.iter().map(|s| s.status.clone()).collect();
        status.containers = self.containers.iter().map(|c| c.status.clone()).collect();
        status
    }
}
