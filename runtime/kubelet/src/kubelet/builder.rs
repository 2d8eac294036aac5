//! The settings of a kubelet.

use super::API_SERVER_USER;
use crate::{
    agent::{
        config::{ClusterDns, PodConfig, ResolvConf},
        device_manager::DeviceManager,
        directories::{HostPathCheck, LogLinks, VolumeLocator},
        pages::Pages,
        volume_plugin::VolumePlugin,
        watches::VolumeWatches,
        write_limit::WriteLimit,
    },
    server::AccessPolicy,
    settings::{
        addresses::NodeAddresses,
        machine::{Host, Machine},
        options::{KubeletOptions, policies::SwapBehavior},
    },
};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, Taint};
use kube::Client;
use luthier_core::MetricRecorder;
use luthier_env::Env;
use luthier_kube::{Informers, Objects};
use luthier_net::NetworkPlugin;
use luthier_pki::ServerTls;
use luthier_runtime::{ContainerRuntime, Facility};
use rustls::ServerConfig;
use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};
use tokio::net::TcpListener;

/// A builder for a node agent, returned by [`Kubelet::builder`](crate::Kubelet::builder).
///
/// # Examples
/// ```
/// # use k8s_openapi::api::core::v1::Node;
/// # use luthier_apiserver::{ApiServer, Identity};
/// # use luthier_env::Env;
/// # use luthier_kubelet::{Kubelet, Machine};
/// # use luthier_runtime::Simulated;
/// # use luthier_store::MemoryStore;
/// # use std::sync::Arc;
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let env = Env::simulated(1);
/// # let store = Arc::new(MemoryStore::new(&env));
/// # let api = ApiServer::builder(env.clone(), store).build().await.unwrap();
/// # let client = api.client(Identity::new("system:node:n1").group("system:nodes"));
/// # let runtime = Arc::new(Simulated::new(env.clone()));
/// let _kubelet = Kubelet::builder(env.clone(), client, runtime)
///     .node_name("n1")
///     .machine(Machine::simulated(8000, 32 << 30, 110))
///     .start()
///     .await?;
///
/// let node = kube::Api::<Node>::all(api.client(Identity::admin())).get("n1").await?;
/// assert_eq!(node.status.unwrap().capacity.unwrap()["cpu"].0, "8");
/// # Ok(())
/// # }
/// ```
#[must_use]
pub struct Builder {
    pub(super) env: Env,
    pub(super) client: Client,
    pub(super) runtime: Arc<dyn ContainerRuntime>,
    pub(super) machine: Option<Machine>,
    pub(super) name: String,
    pub(super) root: Option<PathBuf>,
    pub(super) visible_root: Option<PathBuf>,
    pub(super) volume_locator: Option<VolumeLocator>,
    pub(super) host_path_check: Option<HostPathCheck>,
    pub(super) log_links: Option<LogLinks>,
    pub(super) addresses: NodeAddresses,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) taints: Vec<Taint>,
    pub(super) identity: Option<String>,
    pub(super) takes_over: bool,
    pub(super) informers: Option<Informers>,
    pub(super) volume_watches: Option<VolumeWatches>,
    pub(super) namespaces: Option<Objects<Namespace>>,
    pub(super) network: Option<Arc<dyn NetworkPlugin>>,
    pub(super) is_network_stable: bool,
    pub(super) events: bool,
    pub(super) dns: ClusterDns,
    pub(super) resolv_conf: ResolvConf,
    pub(super) pages: Pages,
    pub(super) api_address: Option<SocketAddr>,
    pub(super) server: Option<Server>,
    pub(super) access: AccessPolicy,
    pub(super) options: KubeletOptions,
    pub(crate) pod_config: PodConfig,
    pub(super) unsafe_sysctls: Vec<String>,
    pub(super) max_pods: Option<u32>,
    pub(super) selinux: bool,
    pub(super) host: Option<Host>,
    pub(super) metrics: MetricRecorder,
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("name", &self.name)
            .field("runtime", &self.runtime)
            .finish_non_exhaustive()
    }
}

pub(super) struct Server {
    /// At least one, all with the same port.
    pub(super) listeners: Vec<TcpListener>,
    /// The address that the Node names for the API server.
    pub(super) bound_ip: Option<IpAddr>,
    pub(super) tls: ServerTls,
}

impl Builder {
    pub(super) fn new(env: Env, client: Client, runtime: Arc<dyn ContainerRuntime>) -> Self {
        let (machine, host) = match env.os() {
            None => (Some(Machine::simulated(4000, 16 << 30, 110)), None),
            Some(_) if runtime.capabilities().uses(Facility::Processes) => {
                (None, Some(Host::LOCAL))
            }
            Some(_) => (None, None),
        };
        let (resolv_conf, metrics) = match host {
            Some(_) => (ResolvConf::System, MetricRecorder::enabled()),
            // A process may have thousands of such nodes.
            None => (ResolvConf::Empty, MetricRecorder::default()),
        };

        Self {
            host,
            metrics,
            selinux: host.is_some_and(Host::has_selinux),
            resolv_conf,
            pages: Pages::new(),
            env,
            client,
            runtime,
            machine,
            name: "localhost".to_owned(),
            root: None,
            visible_root: None,
            volume_locator: None,
            host_path_check: None,
            log_links: None,
            addresses: NodeAddresses::new([[127, 0, 0, 1].into()]),
            labels: BTreeMap::new(),
            taints: Vec::new(),
            identity: None,
            takes_over: false,
            informers: None,
            volume_watches: None,
            namespaces: None,
            network: None,
            is_network_stable: false,
            events: true,
            dns: ClusterDns::default(),
            api_address: None,
            server: None,
            access: AccessPolicy {
                trusted: vec![API_SERVER_USER.to_owned()],
                delegates: true,
            },
            options: KubeletOptions::default(),
            pod_config: PodConfig::default(),
            unsafe_sysctls: Vec::new(),
            max_pods: None,
        }
    }

    /// Returns the recorder whose metrics the kubelet serves at `/metrics`, for plugins to add
    /// theirs. It is disabled on a simulated node.
    pub fn metrics(&self) -> &MetricRecorder {
        &self.metrics
    }

    /// Sets the node's name. The default is `localhost`.
    pub fn node_name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Sets the directory for volumes, logs and the agent's identity.
    ///
    /// Without it nothing is written to disk, which suits simulations. Pods then have volumes and
    /// logs only if the runtime has a [memory disk](ContainerRuntime::memory_disk). With it, the
    /// kubelet starts only on Linux.
    pub fn root_dir(mut self, root: impl Into<PathBuf>) -> Self {
        self.root = Some(root.into());
        self
    }

    /// Sets the path under which storage drivers and device plugins see the
    /// [root directory](Self::root_dir), usually `/var/lib/kubelet`. The default is that directory.
    ///
    /// The caller must have mounted the root directory there, so that a mount below either path
    /// appears below the other.
    pub fn visible_root_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.visible_root = Some(path.into());
        self
    }

    /// Sets a function that returns the present path of a `local` or `hostPath` PersistentVolume
    /// whose files have moved. With `None`, the default, pods get the path in the volume's spec.
    ///
    /// It is called for each claim of a pod that is set up, and may block. After an error, which
    /// becomes an event, the pod waits.
    pub fn locate_local_volumes(
        mut self,
        locate: impl Fn(&PersistentVolume) -> std::io::Result<Option<PathBuf>> + Send + Sync + 'static,
    ) -> Self {
        self.volume_locator = Some(Arc::new(locate));
        self
    }

    /// Calls `check` with each `hostPath` in a pod's spec that a container mounts for writing, before
    /// the pod's volumes are set up. It must not block. After an error, which becomes an event, the
    /// pod waits.
    pub fn check_writable_host_paths(
        mut self,
        check: impl Fn(&std::path::Path) -> std::io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        self.host_path_check = Some(Arc::new(check));
        self
    }

    /// Keeps a link `POD_NAMESPACE_CONTAINER-ID.log` to the log of each container in `directory`,
    /// which must exist. Log collectors expect them in `/var/log/containers`.
    ///
    /// The links lead into `visible_logs`, usually `/var/log/pods`, where the caller must have
    /// mounted `logs` of the [root directory](Self::root_dir).
    pub fn link_logs(
        mut self,
        directory: impl Into<PathBuf>,
        visible_logs: impl Into<PathBuf>,
    ) -> Self {
        self.log_links = Some(LogLinks {
            directory: directory.into(),
            visible_logs: visible_logs.into(),
        });
        self
    }

    /// Sets the node's addresses, primary first. The default is 127.0.0.1. Pods on the host network
    /// share them.
    pub fn addresses(mut self, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        self.addresses = NodeAddresses::new(addresses);
        self
    }

    /// As [`addresses`](Self::addresses), for addresses that change while the kubelet runs.
    pub fn changing_addresses(mut self, addresses: NodeAddresses) -> Self {
        self.addresses = addresses;
        self
    }

    /// Adds labels to the Node, besides those for its hostname, operating system and architecture.
    pub fn labels(mut self, labels: impl IntoIterator<Item = (String, String)>) -> Self {
        self.labels.extend(labels);
        self
    }

    /// Adds taints that are set when the agent creates the Node.
    pub fn taints(mut self, taints: impl IntoIterator<Item = Taint>) -> Self {
        self.taints.extend(taints);
        self
    }

    /// Sets the node's capacity and system information. The default is that of this machine, or in
    /// a simulation 4 CPUs, 16 GiB and 110 pods.
    pub fn machine(mut self, machine: Machine) -> Self {
        self.machine = Some(machine);
        self
    }

    /// Sets the maximum number of pods, overriding that of the [machine](Self::machine).
    pub fn max_pods(mut self, count: u32) -> Self {
        self.max_pods = Some(count);
        self
    }

    /// Sets eviction thresholds, reservations and the other settings that Kubernetes' kubelet has
    /// flags for. With the defaults, a simulated node neither evicts nor collects images.
    pub fn options(mut self, options: KubeletOptions) -> Self {
        self.options = options;
        self
    }

    /// Allows pods to set these sysctls besides Kubernetes' safe ones. A pattern is a name, or a
    /// prefix and `*`, in the network or IPC namespace: `net.core.somaxconn`, `kernel.msg*`.
    pub fn allowed_unsafe_sysctls(mut self, patterns: impl IntoIterator<Item = String>) -> Self {
        self.unsafe_sysctls.extend(patterns);
        self
    }

    /// Sets the identity that distinguishes this agent from another with the same node name.
    ///
    /// The default is a UUID stored in the root directory, or the node's name if there is none.
    pub fn identity(mut self, identity: impl Into<String>) -> Self {
        self.identity = Some(identity.into());
        self
    }

    /// Takes over the Node at the start even if another agent has registered it, for a machine that
    /// has lost its root directory. That agent must not be running.
    ///
    /// It has no effect with a given [`identity`](Self::identity), which cannot be lost.
    pub fn take_over_node(mut self) -> Self {
        self.takes_over = true;
        self
    }

    /// Uses informers that are shared within this process and watch all Pods, Nodes and Services.
    ///
    /// Any number of nodes then needs only one watch per resource. By default the agent watches
    /// only what a node is authorized to read.
    pub fn informers(mut self, informers: Informers) -> Self {
        self.informers = Some(informers);
        self
    }

    /// Uses watches of mounted ConfigMaps and Secrets that are shared within this process. By
    /// default the agent has its own.
    pub fn volume_watches(mut self, watches: VolumeWatches) -> Self {
        self.volume_watches = Some(watches);
        self
    }

    /// Counts the status writes and deletions of pods towards a limit that is shared within this
    /// process. The agent's own limit applies too.
    pub fn write_limit(mut self, limit: WriteLimit) -> Self {
        self.pod_config.write_limit = Some(limit);
        self
    }

    /// Sends no events to the namespaces that this cache shows as terminating, where the API would
    /// refuse them. A node may not read Namespaces, so by default it learns that from a refusal.
    pub fn namespaces(mut self, namespaces: Objects<Namespace>) -> Self {
        self.namespaces = Some(namespaces);
        self
    }

    /// Sets the plugin that attaches pods, for runtimes that leave that to the agent. The node is
    /// Ready only while the plugin is. The agent calls its `gc`, so it must serve this node alone.
    pub fn network(mut self, network: Arc<dyn NetworkPlugin>) -> Self {
        self.network = Some(network);
        self
    }

    /// Declares that nothing but this agent changes the [network](Self::network) and the runtime's
    /// sandboxes, as with simulated ones. Once the plugin is ready and has run `gc`, the agent then
    /// calls neither `gc` nor `check`, and `status` only with each heartbeat.
    pub fn stable_network(mut self) -> Self {
        self.is_network_stable = true;
        self
    }

    /// Sets whether events are recorded. The default is true.
    pub fn events(mut self, events: bool) -> Self {
        self.events = events;
        self
    }

    /// Sets the cluster's DNS servers and the cluster domain, such as `cluster.local`.
    pub fn cluster_dns(
        mut self,
        servers: impl IntoIterator<Item = IpAddr>,
        domain: impl Into<String>,
    ) -> Self {
        self.dns = ClusterDns {
            servers: servers.into_iter().collect(),
            domain: domain.into(),
        };
        self
    }

    /// Sets the node's resolver configuration, which pods with `dnsPolicy: Default` inherit. The
    /// file is read for each new sandbox and must exist.
    ///
    /// The default is `/etc/resolv.conf`. Pods with their own network then get its servers without
    /// those on loopback. If none is left, they get those of `/run/systemd/resolve/resolv.conf`,
    /// or else the [cluster's](Self::cluster_dns).
    pub fn resolv_conf(mut self, path: impl Into<PathBuf>) -> Self {
        self.resolv_conf = ResolvConf::File(path.into());
        self
    }

    /// Serves the JSON from `render` at `/NAME` of the kubelet API, to the holders of `get` on
    /// `nodes/proxy`. The kubelet's own paths come first. An error of the kind `NotFound` becomes a
    /// 404, and any other a 500.
    pub fn json_page<F>(
        mut self,
        name: &'static str,
        render: impl Fn() -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = std::io::Result<String>> + Send + 'static,
    {
        self.pages
            .insert(name, Arc::new(move || Box::pin(render())));
        self
    }

    /// Sets the API server address that pods get in `KUBERNETES_SERVICE_HOST` and
    /// `KUBERNETES_SERVICE_PORT`.
    ///
    /// Use it if pods cannot reach the `kubernetes` Service, as on a node without a service
    /// dataplane. With [`node_network`](luthier_runtime::Capabilities::node_network), only pods
    /// with a `host:` program get it.
    pub fn api_address(mut self, address: SocketAddr) -> Self {
        self.api_address = Some(address);
        self
    }

    /// Serves the kubelet API: logs, exec, attach, port-forward, stats and metrics.
    ///
    /// A certificate that names [`API_SERVER_USER`] is always authorized. For other certificates
    /// and for bearer tokens the API server decides, by the rights to this Node's subresources.
    ///
    /// The port is published in the Node's status. `tls` must request client certificates, as the
    /// result of `luthier_pki::server_config` does.
    pub fn serve(self, listener: TcpListener, tls: Arc<ServerConfig>) -> Self {
        self.serve_https(listener, tls.into())
    }

    /// Serves like [`serve`](Self::serve). A client whose certificate `tls` rejects completes its
    /// handshake, and needs a token.
    pub fn serve_https(mut self, listener: TcpListener, tls: ServerTls) -> Self {
        self.server = Some(Server {
            listeners: vec![listener],
            bound_ip: None,
            tls,
        });
        self
    }

    /// Names `address`, that of the [server](Self::serve)'s listener, in the Node, and also serves
    /// at `further`, which have the same port. For `luthier::Worker` only.
    #[doc(hidden)]
    pub fn serve_at(mut self, address: IpAddr, further: Vec<TcpListener>) -> Self {
        if let Some(server) = &mut self.server {
            server.bound_ip = Some(address);
            server.listeners.extend(further);
        }
        self
    }

    /// Restricts the [server](Self::serve) to the certificates of these users. Every other client
    /// gets 401, whatever its rights in the API, and so does [`API_SERVER_USER`] unless listed.
    pub fn serve_only(mut self, users: impl IntoIterator<Item = String>) -> Self {
        self.access = AccessPolicy {
            trusted: users.into_iter().collect(),
            delegates: false,
        };
        self
    }
}

impl Builder {
    /// Runs the Pod manifests in this directory, or this one file, as static pods. They start
    /// before the node has registered, and appear in the API as mirror pods.
    pub fn static_pod_path(mut self, path: impl Into<PathBuf>) -> Self {
        self.pod_config.static_pod_path = Some(path.into());
        self
    }

    /// Limits the processes and threads of each new pod. The default, 0, is no limit.
    ///
    /// A runtime without pod cgroups limits each container instead. Pods are rejected if it can do
    /// neither.
    pub fn pod_max_pids(mut self, count: u64) -> Self {
        self.pod_config.pod_max_pids = Some(count);
        self
    }

    /// Sets the use of swap by new containers.
    pub fn swap_behavior(mut self, behavior: SwapBehavior) -> Self {
        self.pod_config.swap_behavior = behavior;
        self
    }

    /// Adds a source of devices. A pod's devices are prepared in the order of these calls.
    pub fn device_manager(mut self, manager: Arc<dyn DeviceManager>) -> Self {
        self.pod_config.devices.add(manager);
        self
    }

    /// Adds a volume plugin. The first one that supports a volume sets it up, and the built-in one
    /// comes last. Plugins are called only by an agent with a [root directory](Self::root_dir).
    pub fn volume_plugin(mut self, plugin: Arc<dyn VolumePlugin>) -> Self {
        self.pod_config.volume_plugins.push(plugin);
        self
    }
}
