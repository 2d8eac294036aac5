use crate::{
    dns::{ClusterDns, ResolvConf},
    environment::namespace,
    id_ranges::IdRanges,
    locks::KeyedLocks,
    members::{Member, Role},
    network::PodNetwork,
    quantity::Amounts,
    watches::Watches,
};
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::Client;
use luthier_env::Env;
use luthier_kube::{Objects, Recorder};
use luthier_runtime::ContainerRuntime;
use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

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
