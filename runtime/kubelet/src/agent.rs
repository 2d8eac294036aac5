//! The configuration, clients and caches that the parts of a kubelet share.

pub(crate) mod api;
pub(crate) mod capacity;
pub(crate) mod config;
pub(crate) mod counters;
pub(crate) mod fetch;
pub(crate) mod id_ranges;
pub(crate) mod node_state;
pub(crate) mod pod_manager;
pub(crate) mod pod_network;
pub(crate) mod qos;
pub(crate) mod records;
pub(crate) mod runtime_calls;
pub(crate) mod runtime_class;
pub(crate) mod stats_cache;
pub(crate) mod volume_plugin;
pub(crate) mod watches;
pub(crate) mod worker_state;

use crate::{
    agent::{capacity::ResourceTracker, node_state::NodeState, stats_cache::StatsCache},
    locks::{KeyedLocks, lock},
    settings::{
        addresses::NodeAddresses, credentials::ImageCredentials, machine::Machine,
        options::KubeletOptions,
    },
    spec::{
        containers::{ContainerRole, PodContainer},
        environment::namespace,
        quantity::ResourceList,
    },
};
use api::ApiServer;
use config::{ClusterDns, Policy, ResolvConf};
use id_ranges::IdRanges;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use kube::Client;
use luthier_env::{Env, WallTime, error_chain};
use luthier_kube::{ObjectKey, Objects, Recorder};
use luthier_runtime::{ContainerRuntime, ImageService};
use pod_manager::PodManager;
use pod_network::PodNetwork;
use records::RecordStore;
use std::{
    fmt,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};
use watches::Watches;

/// The state that all parts of one kubelet share.
#[derive(Clone)]
pub(crate) struct Agent {
    pub(crate) env: Env,
    pub(crate) client: Client,
    pub(crate) runtime: Arc<dyn ContainerRuntime>,
    /// The pod network, used if the runtime leaves networking to the agent.
    pub(crate) network: Arc<PodNetwork>,
    pub(crate) events: Option<Recorder>,
    pub(crate) services: Objects<Service>,
    /// The node's name.
    pub(crate) name: String,
    pub(crate) addresses: NodeAddresses,
    /// The root directory for volumes and logs. Nothing is written to disk without it.
    pub(crate) root: Option<PathBuf>,
    /// The node's allocatable resources.
    pub(crate) allocatable: ResourceList,
    pub(crate) machine: Machine,
    pub(crate) options: KubeletOptions,
    pub(crate) credentials: Arc<ImageCredentials>,
    pub(crate) pods: Arc<PodManager>,
    pub(crate) records: Arc<RecordStore>,
    pub(crate) node_state: Arc<NodeState>,
    pub(crate) stats: Arc<StatsCache>,
    /// The agent's start time.
    pub(crate) started: WallTime,
    pub(crate) policy: Policy,
    pub(crate) tracker: Arc<Mutex<ResourceTracker>>,
    pub(crate) nodes: Objects<Node>,
    /// The Node as last read from the API, used while `nodes` lacks it.
    pub(crate) last_node: Arc<Mutex<Arc<Node>>>,
    pub(crate) dns: ClusterDns,
    pub(crate) resolv_conf: ResolvConf,
    pub(crate) id_ranges: Arc<IdRanges>,
    pub(crate) watches: Arc<Watches>,
    /// Locks by pod UID, held during every change to the pod's directory.
    pub(crate) pod_directory_locks: Arc<KeyedLocks>,
    /// The API server address to give to pods in place of the `kubernetes` Service's.
    pub(crate) api_address: Option<SocketAddr>,
}

impl fmt::Debug for Agent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Agent")
            .field("name", &self.name)
            .field("runtime", &self.runtime)
            .finish_non_exhaustive()
    }
}

impl Agent {
    pub(crate) fn api(&self) -> ApiServer<'_> {
        ApiServer {
            env: &self.env,
            client: &self.client,
        }
    }

    /// Awaits a runtime operation with a timeout, since the runtime's daemon can hang.
    pub(crate) async fn call_runtime<T>(
        &self,
        timeout: Duration,
        operation: impl Future<Output = luthier_runtime::Result<T>>,
    ) -> Result<T, String> {
        match self.env.timeout(timeout, operation).await {
            Ok(result) => result.map_err(|e| error_chain(&e)),
            Err(_) => Err(format!("no response within {timeout:?}")),
        }
    }

    /// Returns whether a loop polls the runtime's status. A simulated runtime has no daemon, and is
    /// asked only when the Node's status is due.
    pub(crate) fn monitors_runtime(&self) -> bool {
        !self.runtime.capabilities().simulated
    }

    /// Returns the distinct image services of all runtime handlers, the default's first.
    pub(crate) fn image_services(&self) -> Vec<&dyn ImageService> {
        let handlers = self.node_state.runtime().status.handlers;
        let mut all: Vec<&dyn ImageService> = Vec::new();
        for name in [""].into_iter().chain(handlers.iter().map(String::as_str)) {
            if let Some(service) = self.runtime.handler(name).and_then(|h| h.images)
                && !all.iter().any(|known| std::ptr::addr_eq(*known, service))
            {
                all.push(service);
            }
        }
        all
    }

    /// Returns the newest known version of this agent's Node.
    pub(crate) fn node(&self) -> Arc<Node> {
        let watched = self.nodes.get(&ObjectKey::new("", &*self.name));
        watched.unwrap_or_else(|| lock(&self.last_node).clone())
    }

    /// Returns whether there are no sockets to containers, in this runtime or in this environment.
    pub(crate) fn is_simulated(&self) -> bool {
        self.runtime.capabilities().simulated || self.env.is_simulated()
    }

    /// Returns whether pods have volumes and logs, on disk or in the runtime's memory.
    pub(crate) fn has_files(&self) -> bool {
        self.root.is_some() || self.runtime.memory_disk().is_some()
    }

    /// Returns the pod's directory, which holds its volumes and the agent's files for it.
    pub(crate) fn pod_dir(&self, uid: &str) -> Option<PathBuf> {
        self.root.as_ref().map(|root| root.join("pods").join(uid))
    }

    /// Returns the pod's log directory, which holds `<container>/<attempt>.log`.
    pub(crate) fn log_dir(&self, namespace: &str, name: &str, uid: &str) -> Option<PathBuf> {
        let directory = format!("{namespace}_{name}_{uid}");
        self.root
            .as_ref()
            .map(|root| root.join("logs").join(directory))
    }

    /// Returns the [`log_dir`](Self::log_dir) of a `Pod` object.
    pub(crate) fn pod_log_dir(&self, pod: &Pod) -> Option<PathBuf> {
        let meta = &pod.metadata;
        self.log_dir(
            namespace(pod),
            meta.name.as_deref().unwrap_or_default(),
            meta.uid.as_deref().unwrap_or_default(),
        )
    }

    /// Records an event about the Node.
    pub(crate) fn record_node_event(&self, warning: bool, reason: &str, note: impl Into<String>) {
        if let Some(events) = &self.events {
            events.about(&*self.node(), "", warning, reason, note);
        }
    }

    /// Records an event about a pod.
    pub(crate) fn record_event(
        &self,
        pod: &Pod,
        warning: bool,
        reason: &str,
        note: impl Into<String>,
    ) {
        if let Some(events) = &self.events {
            events.about(pod, "", warning, reason, note);
        }
    }

    /// Records an event about one container of a pod.
    pub(crate) fn record_container_event(
        &self,
        pod: &Pod,
        pod_container: &PodContainer<'_>,
        warning: bool,
        reason: &str,
        note: impl Into<String>,
    ) {
        if let Some(events) = &self.events {
            let list = match pod_container.role {
                ContainerRole::Main => "containers",
                ContainerRole::Ephemeral => "ephemeralContainers",
                ContainerRole::Init | ContainerRole::Sidecar => "initContainers",
            };
            let field = format!("spec.{list}{{{}}}", pod_container.name());
            events.about(pod, &field, warning, reason, note);
        }
    }
}
