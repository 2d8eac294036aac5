use crate::{
    admission::{Policy, capacity::Ledger},
    dns::{ClusterDns, ResolvConf},
    environment::namespace,
    id_ranges::IdRanges,
    locks::{KeyedLocks, lock},
    members::{Member, Role},
    network::PodNetwork,
    quantity::Amounts,
    watches::Watches,
};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use kube::Client;
use luthier_env::Env;
use luthier_kube::{ObjectKey, Objects, Recorder};
use luthier_runtime::ContainerRuntime;
use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

/// How long a request to the API may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// What all parts of one kubelet share.
#[derive(Clone)]
pub(crate) struct Agent {
    pub(crate) env: Env,
    pub(crate) client: Client,
    pub(crate) runtime: Arc<dyn ContainerRuntime>,
    /// For runtimes that leave a pod's network to the agent.
    pub(crate) network: Arc<PodNetwork>,
    pub(crate) events: Option<Recorder>,
    pub(crate) services: Objects<Service>,
    /// The node's name.
    pub(crate) name: String,
    /// The node's addresses, main one first.
    pub(crate) addresses: Vec<IpAddr>,
    /// Where pods' volumes and logs lie. Nothing is written without it.
    pub(crate) root: Option<PathBuf>,
    /// What the node has for pods.
    pub(crate) allocatable: Amounts,
    pub(crate) policy: Policy,
    pub(crate) ledger: Arc<Mutex<Ledger>>,
    pub(crate) nodes: Objects<Node>,
    /// The Node as last read, for as long as `nodes` lacks it.
    pub(crate) last_node: Arc<Mutex<Arc<Node>>>,
    pub(crate) dns: ClusterDns,
    pub(crate) resolv_conf: ResolvConf,
    pub(crate) id_ranges: Arc<IdRanges>,
    pub(crate) watches: Arc<Watches>,
    /// By pod UID. Held by whatever changes the pod's directory.
    pub(crate) pod_directory_locks: Arc<KeyedLocks>,
    /// Where pods find the API, if not at its service's address.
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
    /// Awaits a request to the API, which a silent connection would otherwise never end.
    pub(crate) async fn call<T>(
        &self,
        request: impl Future<Output = kube::Result<T>>,
    ) -> kube::Result<T> {
        let response = self.env.timeout(REQUEST_TIMEOUT, request).await;
        response.unwrap_or_else(|_| {
            let why = format!("no response from the API within {REQUEST_TIMEOUT:?}");
            Err(kube::Error::Service(why.into()))
        })
    }

    /// Returns the newest known version of this agent's Node.
    pub(crate) fn node(&self) -> Arc<Node> {
        let watched = self.nodes.get(&ObjectKey::new("", &*self.name));
        watched.unwrap_or_else(|| lock(&self.last_node).clone())
    }

    /// The pod's own folder: its volumes, and what the agent keeps for it.
    pub(crate) fn pod_folder(&self, uid: &str) -> Option<PathBuf> {
        self.root.as_ref().map(|root| root.join("pods").join(uid))
    }

    /// The folder of a pod's logs: `<container>/<attempt>.log` in it.
    pub(crate) fn log_folder(&self, namespace: &str, name: &str, uid: &str) -> Option<PathBuf> {
        let folder = format!("{namespace}_{name}_{uid}");
        self.root
            .as_ref()
            .map(|root| root.join("logs").join(folder))
    }

    /// The same, for a pod.
    pub(crate) fn logs_of(&self, pod: &Pod) -> Option<PathBuf> {
        let meta = &pod.metadata;
        self.log_folder(
            namespace(pod),
            meta.name.as_deref().unwrap_or_default(),
            meta.uid.as_deref().unwrap_or_default(),
        )
    }

    /// An event about a pod.
    pub(crate) fn say(&self, pod: &Pod, warning: bool, reason: &str, note: impl Into<String>) {
        if let Some(events) = &self.events {
            events.about(pod, "", warning, reason, note);
        }
    }

    /// An event about one of its containers.
    pub(crate) fn say_of(
        &self,
        pod: &Pod,
        member: &Member<'_>,
        warning: bool,
        reason: &str,
        note: impl Into<String>,
    ) {
        if let Some(events) = &self.events {
            let list = match member.role {
                Role::Main => "containers",
                Role::Ephemeral => "ephemeralContainers",
                Role::Init | Role::Sidecar => "initContainers",
            };
            let field = format!("spec.{list}{{{}}}", member.name());
            events.about(pod, &field, warning, reason, note);
        }
    }
}
