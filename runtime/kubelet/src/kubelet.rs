//! [`Kubelet`] and its [`Builder`]: startup, shutdown and draining.

use crate::{
    admission::{Policy, sysctls::AllowList},
    agent::Agent,
    dns::{ClusterDns, ResolvConf},
    error::{Error, ErrorKind, Result},
    id_ranges::IdRanges,
    logs,
    machine::Machine,
    network::{self, PodNetwork},
    node::NodeManager,
    offline,
    pods::PodWorkers,
    server::KubeletServer,
    termination::{next_to_stop, stop_container},
    volumes,
};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use kube::Client;
use luthier_core::{Options, Runner, ShutdownReport};
use luthier_env::{Cancel, Env, MonotonicTime, Task};
use luthier_kube::{Informers, Objects, Recorder};
use luthier_net::NetworkPlugin;
use luthier_runtime::{ContainerRuntime, ContainerRuntimeExt, PodStatus};
use rustls::ServerConfig;
use std::{
    collections::BTreeMap,
    fmt, fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{io::DuplexStream, net::TcpListener};

/// The user name in the API server's client certificate. By default the kubelet's server authorizes
/// only this user.
pub const API_SERVER_USER: &str = "kube-apiserver-kubelet-client";

/// The interval between checks for log rotation.
const LOG_ROTATION_PERIOD: Duration = Duration::from_secs(10);

/// A running node agent.
///
/// Dropping it stops the agent. Its containers keep running, and the next agent adopts them.
///
/// # Examples
/// ```
/// # use luthier_apiserver::{ApiServer, Identity};
/// # use luthier_env::Env;
/// # use luthier_store::MemoryStore;
/// use luthier_kubelet::Kubelet;
/// use luthier_runtime::Simulated;
/// use std::sync::Arc;
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> luthier_kubelet::Result<()> {
/// # let env = Env::simulated(1);
/// # let store = Arc::new(MemoryStore::new(&env));
/// # let api = ApiServer::builder(env.clone(), store).build().await.unwrap();
/// let client = api.client(Identity::new("system:node:n1").group("system:nodes"));
/// let runtime = Arc::new(Simulated::new(env.clone()));
/// let kubelet = Kubelet::builder(env.clone(), client, runtime).node_name("n1").start().await?;
/// assert_eq!(kubelet.node_name(), "n1");
/// kubelet.stop().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "dropping it stops the agent"]
pub struct Kubelet {
    agent: Arc<Agent>,
    pods: Objects<Pod>,
    port: Option<u16>,
    stop: Cancel,
    runner: Task<ShutdownReport>,
}

impl Kubelet {
    /// Returns a builder for an agent that runs pods on `runtime`. `client` must authenticate as
    /// the node (`system:node:<name>`).
    pub fn builder(env: Env, client: Client, runtime: Arc<dyn ContainerRuntime>) -> Builder {
        let machine = env
            .is_simulated()
            .then(|| Machine::simulated(4000, 16 << 30, 110));
        let simulated = env.is_simulated() || runtime.capabilities().simulated;
        let resolv_conf = match simulated {
            true => ResolvConf::Empty,
            false => ResolvConf::System,
        };
        Builder {
            selinux: !simulated && Path::new("/sys/fs/selinux/enforce").exists(),
            resolv_conf,
            env,
            client,
            runtime,
            machine,
            name: "localhost".to_owned(),
            root: None,
            addresses: vec![[127, 0, 0, 1].into()],
            labels: BTreeMap::new(),
            taints: Vec::new(),
            identity: None,
            informers: None,
            network: None,
            events: true,
            dns: ClusterDns::default(),
            api_address: None,
            server: None,
            clients: vec![API_SERVER_USER.to_owned()],
            unsafe_sysctls: Vec::new(),
            max_pods: None,
        }
    }

    /// Returns the node's name.
    pub fn node_name(&self) -> &str {
        &self.agent.name
    }

    /// Returns the port of the kubelet's server, if it has one.
    pub fn port(&self) -> Option<u16> {
        self.port
    }

    /// Opens an in-process connection to the kubelet API (logs, exec, attach, port-forward).
    ///
    /// The connection uses HTTP/1.1 with upgrades. It has no TLS and is always authorized.
    pub fn connect(&self) -> DuplexStream {
        let (near, far) = tokio::io::duplex(64 << 10);
        let api = KubeletServer::new(self.agent.clone(), self.pods.clone());
        let (cancel, env) = (self.stop.clone(), &self.agent.env);
        let work = async move {
            luthier_env::select! { () = api.serve(far, true) => {}, () = cancel.cancelled() => {} }
        };
        env.spawn("connection to the kubelet", work).detach();
        near
    }

    /// Stops the agent. Containers keep running.
    pub async fn stop(mut self) -> ShutdownReport {
        self.halt().await
    }

    async fn halt(&mut self) -> ShutdownReport {
        self.stop.cancel();
        (&mut self.runner).await.unwrap_or_default()
    }

    /// Stops the agent and then all containers, as in a node shutdown.
    ///
    /// Containers get their preStop hooks and stop signals, and are killed after `grace`. The API
    /// is not updated, so an agent that starts later runs the same pods again.
    pub async fn drain(mut self, grace: Duration) -> ShutdownReport {
        let report = self.halt().await;
        let agent = &self.agent;
        let deadline = agent.env.now() + grace;
        let here = self.pods.by_index("node", &agent.name);
        let views = agent.runtime.views().await.unwrap_or_default();
        let ends = views.iter().map(|view| {
            let uid = &view.pod_uid;
            let pod = here.iter().find(|p| p.metadata.uid.as_ref() == Some(uid));
            stop_pod(agent, pod.map(|p| &**p), uid, deadline)
        });
        join_all(ends).await;
        report
    }
}

impl Drop for Kubelet {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

async fn stop_pod(agent: &Agent, pod: Option<&Pod>, uid: &str, deadline: MonotonicTime) {
    // Each round stops at least one container. Any that the runtime fails to stop is killed with
    // the sandbox.
    for _ in 0..100 {
        let Ok(view) = agent.runtime.view(uid).await else {
            break;
        };
        let now = next_to_stop(pod, &view);
        if now.is_empty() {
            break;
        }
        let ids: Vec<_> = now.iter().map(|c| c.id.clone()).collect();
        let each = now
            .iter()
            .map(|c| stop_container(agent, pod, c, true, deadline));
        join_all(each).await;
        let all_exited = |v: &PodStatus| {
            let gone = |id| v.by_id(id).is_none_or(|c| c.state.exit().is_some());
            ids.iter().all(gone).then_some(())
        };
        let limit = (deadline - agent.env.now()) + Duration::from_secs(5);
        let _ = agent
            .env
            .timeout(limit, agent.runtime.until(uid, all_exited))
            .await;
    }
    if let Ok(view) = agent.runtime.view(uid).await {
        for ready in view.sandboxes.iter().filter(|s| s.ready) {
            if let Err(e) = network::detach(agent, ready).await {
                tracing::warn!(sandbox = %ready.id, "cannot detach the sandbox: {e}");
            }
            if let Err(e) = agent.runtime.stop_sandbox(&ready.id).await {
                tracing::warn!(sandbox = %ready.id, "cannot stop the sandbox: {e}");
            }
        }
    }
    if let Err(e) = volumes::unmount(agent, uid).await {
        tracing::warn!(pod = uid, "cannot unmount the volumes: {e}");
    }
}

/// A builder for a [`Kubelet`], returned by [`Kubelet::builder`].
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
    env: Env,
    client: Client,
    runtime: Arc<dyn ContainerRuntime>,
    machine: Option<Machine>,
    name: String,
    root: Option<PathBuf>,
    addresses: Vec<IpAddr>,
    labels: BTreeMap<String, String>,
    taints: Vec<Taint>,
    identity: Option<String>,
    informers: Option<Informers>,
    network: Option<Arc<dyn NetworkPlugin>>,
    events: bool,
    dns: ClusterDns,
    resolv_conf: ResolvConf,
    api_address: Option<SocketAddr>,
    server: Option<Server>,
    /// The users that the server authorizes.
    clients: Vec<String>,
    unsafe_sysctls: Vec<String>,
    max_pods: Option<u32>,
    selinux: bool,
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("name", &self.name)
            .field("runtime", &self.runtime)
            .finish_non_exhaustive()
    }
}

struct Server {
    listener: TcpListener,
    tls: Arc<ServerConfig>,
}

impl Builder {
    /// Sets the node's name. The default is `localhost`.
    pub fn node_name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Sets the directory for volumes, logs and the agent's identity.
    ///
    /// Without it nothing is written to disk, which suits simulations. Pods then have volumes and
    /// logs only if the runtime has a [memory disk](ContainerRuntime::memory_disk).
    pub fn root_dir(mut self, root: impl Into<PathBuf>) -> Self {
        self.root = Some(root.into());
        self
    }

    /// Sets the node's addresses, primary first. The default is 127.0.0.1. Pods on the host network
    /// share them.
    pub fn addresses(mut self, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        self.addresses = addresses.into_iter().collect();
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

    /// Uses informers that are shared within this process and watch all Pods, Nodes and Services.
    ///
    /// Any number of nodes then needs only one watch per resource. By default the agent watches
    /// only what a node is authorized to read.
    pub fn informers(mut self, informers: Informers) -> Self {
        self.informers = Some(informers);
        self
    }

    /// Sets the plugin that attaches pods, for runtimes that leave that to the agent. The node is
    /// Ready only while the plugin is. The agent calls its `gc`, so it must serve this node alone.
    pub fn network(mut self, network: Arc<dyn NetworkPlugin>) -> Self {
        self.network = Some(network);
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

    /// Sets the API server address that pods get in `KUBERNETES_SERVICE_HOST` and
    /// `KUBERNETES_SERVICE_PORT`.
    ///
    /// Use it if pods cannot reach the `kubernetes` Service, as on a node without a service
    /// dataplane.
    pub fn api_address(mut self, address: SocketAddr) -> Self {
        self.api_address = Some(address);
        self
    }

    /// Serves the kubelet API (logs, exec, attach, port-forward) to clients whose certificate names
    /// [`API_SERVER_USER`].
    ///
    /// The port is published in the Node's status. `tls` must request client certificates, as the
    /// result of `luthier_pki::server_config` does.
    pub fn serve(mut self, listener: TcpListener, tls: Arc<ServerConfig>) -> Self {
        self.server = Some(Server { listener, tls });
        self
    }

    /// Authorizes these users in place of [`API_SERVER_USER`] on the [server](Self::serve).
    pub fn serve_only(mut self, users: impl IntoIterator<Item = String>) -> Self {
        self.clients = users.into_iter().collect();
        self
    }

    /// Registers the Node and starts the agent.
    ///
    /// Retries for as long as the API server is unreachable, and meanwhile restarts the containers
    /// of pods that an earlier agent left running. A 401 or 403 for reading the Node is retried for
    /// 30 s. The future is safe to drop.
    ///
    /// # Errors
    /// [`ErrorKind::NameTaken`], [`ErrorKind::Refused`], [`ErrorKind::Disk`],
    /// [`ErrorKind::Server`], [`ErrorKind::InvalidConfig`].
    pub async fn start(self) -> Result<Kubelet> {
        if let Some(root) = &self.root {
            volumes::protect_pods_directory(root).map_err(|e| {
                Error::new(ErrorKind::Disk, "use", root.display().to_string()).with_source(e)
            })?;
        }
        let identity = match (self.identity, &self.root) {
            (Some(identity), _) => identity,
            (None, Some(root)) => load_or_create_identity(&self.env, root).map_err(|e| {
                Error::new(ErrorKind::Disk, "use", root.display().to_string()).with_source(e)
            })?,
            (None, None) => self.name.clone(),
        };
        let port = match &self.server {
            Some(server) => {
                let address = server.listener.local_addr();
                let listen_error =
                    |e| Error::new(ErrorKind::Server, "listen for", &self.name).with_source(e);
                Some(address.map_err(listen_error)?.port())
            }
            None => None,
        };
        let mut machine = self
            .machine
            .unwrap_or_else(|| Machine::detect(self.root.as_deref().unwrap_or(Path::new("/"))));
        machine.pods = self.max_pods.unwrap_or(machine.pods);
        let sysctls = AllowList::new(&machine.info.kernel_version, &self.unsafe_sysctls);
        let policy = Policy {
            os: match machine.info.operating_system.as_str() {
                "" => std::env::consts::OS.to_owned(),
                os => os.to_owned(),
            },
            sysctls: sysctls.map_err(|why| {
                Error::new(
                    ErrorKind::InvalidConfig,
                    "allow the unsafe sysctls of",
                    &self.name,
                )
                .with_source(std::io::Error::other(why))
            })?,
            selinux: self.selinux,
        };
        let (pods, nodes, informers) = match self.informers {
            Some(shared) => (shared.all::<Pod>(), shared.all::<Node>(), shared),
            None => {
                let own = Informers::new(self.env.clone(), self.client.clone());
                let pods = own.fields::<Pod>(&format!("spec.nodeName={}", self.name));
                let nodes = own.fields::<Node>(&format!("metadata.name={}", self.name));
                (pods, nodes, own)
            }
        };
        let events = self
            .events
            .then(|| Recorder::new(&self.env, self.client.clone(), "kubelet", &self.name));
        let agent = Arc::new(Agent {
            env: self.env,
            client: self.client,
            runtime: self.runtime,
            network: Arc::new(PodNetwork::new(self.network)),
            resolv_conf: self.resolv_conf,
            id_ranges: Arc::new(self.root.as_deref().map(IdRanges::load).unwrap_or_default()),
            watches: Arc::default(),
            pod_directory_locks: Arc::default(),
            events,
            services: informers.all(),
            name: self.name,
            addresses: self.addresses,
            root: self.root,
            allocatable: machine.allocatable(),
            policy,
            tracker: Arc::default(),
            nodes,
            last_node: Arc::default(),
            dns: self.dns,
            api_address: self.api_address,
        });
        let node_manager = NodeManager {
            agent: agent.clone(),
            machine,
            labels: self.labels,
            taints: self.taints,
            identity,
            port,
        };
        let connect = async {
            let registered = node_manager.register().await?;
            agent.services.ready().await; // needed for Service variables
            Ok(registered)
        };
        let (node, status) = luthier_env::select! {
            registered = connect => registered?,
            never = offline::restart_containers(&agent) => match never {},
        };

        let mut runner = Runner::new(agent.env.clone());
        let options = Options::default()
            .with_workers(16)
            .with_limit(Duration::from_secs(10));
        runner.add(PodWorkers::new(agent.clone(), pods.clone()), options);
        runner.service("node", |_, cancel| node_manager.run(node, status, cancel));
        let of_network = agent.clone();
        runner.service("pod network", |_, cancel| {
            network::maintain(of_network, cancel)
        });
        if let Some(Server { listener, tls }) = self.server {
            let clients = self.clients;
            let api = KubeletServer::new(agent.clone(), pods.clone());
            runner.service("kubelet server", |_, cancel| {
                api.listen(listener, tls, clients, cancel)
            });
        }
        if agent.root.is_some() {
            let agent = agent.clone();
            runner.service("logs", |env, cancel| async move {
                let rounds = async {
                    loop {
                        env.sleep(LOG_ROTATION_PERIOD).await;
                        logs::rotate_logs(&agent, logs::MAX_FILE_BYTES).await;
                    }
                };
                luthier_env::select! { () = rounds => {}, () = cancel.cancelled() => {} }
            });
        }
        let stop = Cancel::new();
        let work = runner.run(stop.clone());
        // The informers live as long as the loops that read them.
        let runner = agent
            .env
            .spawn(format!("kubelet {}", agent.name), async move {
                let report = work.await;
                drop(informers);
                report
            });
        Ok(Kubelet {
            agent,
            pods,
            port,
            stop,
            runner,
        })
    }
}

/// Loads the agent's identity, or generates and stores it on the first start.
fn load_or_create_identity(env: &Env, root: &Path) -> std::io::Result<String> {
    let file = root.join("agent-id");
    if let Ok(text) = fs::read_to_string(&file)
        && !text.trim().is_empty()
    {
        return Ok(text.trim().to_owned());
    }
    let id = env.rng("agent identity").uuid();
    let new = root.join("agent-id.new");
    fs::write(&new, &id)?;
    fs::rename(new, file)?;
    Ok(id)
}
