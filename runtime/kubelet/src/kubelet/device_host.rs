//! The kubelet's side of [`DeviceHost`].

use crate::{
    agent::{
        Agent, device_manager::DeviceHost, local_node::LocalNode, node_state::NodeState,
        pod_manager::PodManager,
    },
    spec::is_terminal,
};
use k8s_openapi::api::core::v1::{Node, Pod};
use luthier_env::lock;
use std::{
    fmt,
    sync::{Arc, Weak},
};

struct Host {
    /// Weak, because it owns the managers.
    pods: Weak<PodManager>,
    node: LocalNode,
    node_state: Arc<NodeState>,
}

/// Connects the device managers to `agent`.
pub(super) fn attach(agent: &Agent) {
    agent.pods.config.devices.attach(Arc::new(Host {
        pods: Arc::downgrade(&agent.pods),
        node: agent.node.clone(),
        node_state: agent.node_state.clone(),
    }));
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Host").field(&self.node.name).finish()
    }
}

impl DeviceHost for Host {
    fn capacity_changed(&self) {
        self.node_state.changed.notify_one();
    }

    fn health_changed(&self, pod_uid: &str) {
        if let Some(pods) = self.pods.upgrade() {
            pods.request_sync(pod_uid);
        }
    }

    fn node(&self) -> Arc<Node> {
        self.node.get()
    }

    fn active_pods(&self) -> Vec<Arc<Pod>> {
        self.pods
            .upgrade()
            .map(|pods| pods.active())
            .unwrap_or_default()
    }

    fn pod(&self, namespace: &str, name: &str) -> Option<Arc<Pod>> {
        self.pods.upgrade()?.get(namespace, name, None)
    }

    fn is_staying(&self, pod_uid: &str) -> bool {
        let Some(pods) = self.pods.upgrade() else {
            return false;
        };
        let Some(entry) = lock(&pods.entries).get(pod_uid).cloned() else {
            return false;
        };

        let pod = entry.key.and_then(|key| pods.current(&key, pod_uid));
        let is_wanted =
            pod.is_some_and(|pod| !is_terminal(&pod) && pod.metadata.deletion_timestamp.is_none());
        let worker = entry.worker.snapshot();
        is_wanted && worker.is_active() && worker.stage.is_live()
    }
}
