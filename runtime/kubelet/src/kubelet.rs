use crate::{
    admission::{Policy, sysctls::AllowList},
    agent::Agent,
    dns::{ClusterDns, ResolvConf},
    ending::{end_container, next_to_end},
    error::{Error, ErrorKind, Result},
    id_ranges::IdRanges,
    logs,
    machine::Machine,
    network::{self, PodNetwork},
    node::NodeKeeper,
    offline,
    pods::Pods,
    server::NodeApi,
    volumes,
};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use kube::Client;
use luthier_core::{Options, Report, Runner};
use luthier_env::{Cancel, Env, Mono, Task};
use luthier_kube::{Informers, Objects, Recorder};
use luthier_net::NetworkPlugin;
use luthier_runtime::{ContainerRuntime, ContainerRuntimeExt, PodView};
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

/// Whom the kubelet's server answers unless told otherwise: the user in the API server's client certificate.
pub const API_SERVER: &str = "kube-apiserver-kubelet-client";

/// How often logs are looked at.
const ROTATE: Duration = Duration::from_secs(10);

/// A running node agent. Dropping it ends the agent; its containers go on, and the next agent takes them over.
#[derive(Debug)]
#[must_use = "dropping it ends the agent"]
pub struct Kubelet {
    agent: Arc<Agent>,
    pods: Objects<Pod>,
    port: Option<u16>,
    stop: Cancel,
    runner: Task<Report>,
}

impl Kubelet {
    /// An agent for `runtime`, which speaks to the API through `client` as its node (`system:node:<name>`).
    pub fn builder(env: Env, client: Client, runtime: Arc<dyn ContainerRuntime>) -> Builder {
        let machine = env
            .is_simulated()
            .then(|| Machine::simulated(4000, 16 << 30, 110));
        let resolv_conf = match env.is_simulated() {
            true => ResolvConf::Empty,
            false => ResolvConf::System,
        };
        Builder {
            selinux: !env.is_simulated() && Path::new("/sys/fs/selinux/enforce").exists(),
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
            unsafe_sysctls: Vec::new(),
            max_pods: None,
        }
    }

    /// The node's name.
    pub fn node_name(&self) -> &str {
        &self.agent.name
    }

    /// Where its server listens, if it has one.
    pub fn port(&self) -> Option<u16> {
        self.port
    }

    /// A connection to the kubelet's own API in this process, for logs, exec and the like: HTTP/1.1 with upgrades, without
    /// TLS, and trusted.
    pub fn connect(&self) -> DuplexStream {
        let (near, far) = tokio::io::duplex(64 << 10);
        let api = NodeApi::new(self.agent.clone(), self.pods.clone());
        let (cancel, env) = (self.stop.clone(), &self.agent.env);
        let work = async move {
            luthier_env::select! { () = api.serve(far, true) => {}, () = cancel.cancelled() => {} }
        };
        env.spawn("connection to the kubelet", work).detach();
        near
    }

    /// Ends the agent. Containers go on.
    pub async fn stop(mut self) -> Report {
        self.halt().await
    }

    async fn halt(&mut self) -> Report {
        self.stop.cancel();
        (&mut self.runner).await.unwrap_or_default()
    }

    /// Ends the agent and then all containers, as when the machine is switched off: hooks and signals first, a kill after
    /// `grace`. The API is not told: an agent that starts later runs the same pods again.
    pub async fn drain(mut self, grace: Duration) -> Report {
        let report = self.halt().await;
        let agent = &self.agent;
        let deadline = agent.env.now() + grace;
        let here = self.pods.by_index("node", &agent.name);
        let views = agent.runtime.views().await.unwrap_or_default();
        let ends = views.iter().map(|view| {
            let uid = &view.pod_uid;
            let pod = here.iter().find(|p| p.metadata.uid.as_ref() == Some(uid));
            end_pod(agent, pod.map(|p| &**p), uid, deadline)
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

async fn end_pod(agent: &Agent, pod: Option<&Pod>, uid: &str, deadline: Mono) {
    // Each round ends at least one container; what the runtime refuses is left to the sandbox's end.
    for _ in 0..100 {
        let Ok(view) = agent.runtime.view(uid).await else {
            break;
        };
        let now = next_to_end(pod, &view);
        if now.is_empty() {
            break;
        }
        let ids: Vec<_> = now.iter().map(|c| c.id.clone()).collect();
        let each = now
            .iter()
            .map(|c| end_container(agent, pod, c, true, deadline));
        join_all(each).await;
        let over = |v: &PodView| {
            let gone = |id| v.by_id(id).is_none_or(|c| c.state.exit().is_some());
            ids.iter().all(gone).then_some(())
        };
        let limit = (deadline - agent.env.now()) + Duration::from_secs(5);
        let _ = agent
            .env
            .timeout(limit, agent.runtime.until(uid, over))
            .await;
    }
    if let Ok(view) = agent.runtime.view(uid).await {
        for ready in view.sandboxes.iter().filter(|s| s.ready) {
            if let Err(e) = network::detach(agent, ready).await {
                tracing::warn!(sandbox = %ready.id, "not detached: {e}");
            }
            if let Err(e) = agent.runtime.stop_sandbox(&ready.id).await {
                tracing::warn!(sandbox = %ready.id, "not stopped: {e}");
            }
        }
    }
    if let Err(e) = volumes::unmount(agent, uid).await {
        tracing::warn!(pod = uid, "volumes not unmounted: {e}");
    }
}

/// What a [`Kubelet`] is made of.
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
    clients: Vec<String>,
}

impl Builder {
    /// The node's name. Default `localhost`.
    pub fn node_name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Where volumes, logs and the agent's identity lie. Without it nothing is written to disk: pods have no volumes and no
    /// logs, which suits simulations.
    pub fn root_dir(mut self, root: impl Into<PathBuf>) -> Self {
        self.root = Some(root.into());
        self
    }

    /// The node's addresses, main one first. Default 127.0.0.1. Pods on the node's network have them too.
    pub fn addresses(mut self, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        self.addresses = addresses.into_iter().collect();
        self
    }

    /// Labels of the node, beside those for its name, system and architecture.
    pub fn labels(mut self, labels: impl IntoIterator<Item = (String, String)>) -> Self {
        self.labels.extend(labels);
        self
    }

    /// Taints that a new node gets.
    pub fn taints(mut self, taints: impl IntoIterator<Item = Taint>) -> Self {
        self.taints.extend(taints);
        self
    }

    /// What the node has to give. Default: this machine; in a simulation 4 processors, 16 GiB and 110 pods.
    pub fn machine(mut self, machine: Machine) -> Self {
        self.machine = Some(machine);
        self
    }

    /// Sets the most pods that the node admits, in place of the [machine's](Self::machine).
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

    /// What tells this agent from another that wants the same name. Default: a number kept in the root folder.
    pub fn identity(mut self, identity: impl Into<String>) -> Self {
        self.identity = Some(identity.into());
        self
    }

    /// Watches shared with others in this process, who see all pods, nodes and services; a thousand
    /// nodes cost one watch then. Without them the agent watches only what a node may see.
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

    /// Whether events are written. Default true.
    pub fn events(mut self, events: bool) -> Self {
        self.events = events;
        self
    }

    /// Where pods look up names, and the domain that services have, such as `cluster.local`.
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

    /// Where pods find the API if they cannot reach its service's address, as on a node without a service dataplane.
    pub fn api_address(mut self, address: SocketAddr) -> Self {
        self.api_address = Some(address);
        self
    }

    /// Serves logs, exec and the like to clients whose certificate names [`API_SERVER`]; the port is published in the
    /// node's status. `tls` must ask for client certificates, as that of `luthier_pki::server_config` does.
    pub fn serve(mut self, listener: TcpListener, tls: Arc<ServerConfig>) -> Self {
        let clients = vec![API_SERVER.to_owned()];
        self.server = Some(Server {
            listener,
            tls,
            clients,
        });
        self
    }

    /// Answers these users in place of [`API_SERVER`].
    pub fn serve_only(mut self, users: impl IntoIterator<Item = String>) -> Self {
        if let Some(server) = &mut self.server {
            server.clients = users.into_iter().collect();
        }
        self
    }

    /// Registers the node and starts. Waits as long as the API does not answer, and meanwhile
    /// restarts the containers of pods that an earlier agent left running. The future may be dropped.
    ///
    /// # Errors
    /// [`ErrorKind::NameTaken`], [`ErrorKind::Refused`], [`ErrorKind::Disk`], [`ErrorKind::Server`],
    /// [`ErrorKind::InvalidConfig`].
    pub async fn start(self) -> Result<Kubelet> {
        let identity = match (self.identity, &self.root) {
            (Some(identity), _) => identity,
            (None, Some(root)) => kept_identity(&self.env, root).map_err(|e| {
                Error::new(ErrorKind::Disk, "use", root.display().to_string()).because(e)
            })?,
            (None, None) => self.name.clone(),
        };
        let port = match &self.server {
            Some(server) => {
                let address = server.listener.local_addr();
                let wrong = |e| Error::new(ErrorKind::Server, "listen for", &self.name).because(e);
                Some(address.map_err(wrong)?.port())
            }
            None => None,
        };
        let mut machine = self
            .machine
            .unwrap_or_else(|| Machine::here(self.root.as_deref().unwrap_or(Path::new("/"))));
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
                .because(std::io::Error::other(why))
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
            ledger: Arc::default(),
            nodes,
            last_node: Arc::default(),
            dns: self.dns,
            api_address: self.api_address,
        });
        let keeper = NodeKeeper {
            agent: agent.clone(),
            machine,
            labels: self.labels,
            taints: self.taints,
            identity,
            port,
        };
        let connect = async {
            let registered = keeper.register().await?;
            agent.services.ready().await; // containers are told of services when they start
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
        runner.add(Pods::new(agent.clone(), pods.clone()), options);
        runner.service("node", |_, cancel| keeper.keep(node, status, cancel));
        let of_network = agent.clone();
        runner.service("pod network", |_, cancel| {
            network::maintain(of_network, cancel)
        });
        if let Some(Server {
            listener,
            tls,
            clients,
        }) = self.server
        {
            let api = NodeApi::new(agent.clone(), pods.clone());
            runner.service("kubelet server", |_, cancel| {
                api.listen(listener, tls, clients, cancel)
            });
        }
        if agent.root.is_some() {
            let agent = agent.clone();
            runner.service("logs", |env, cancel| async move {
                let rounds = async {
                    loop {
                        env.sleep(ROTATE).await;
                        logs::keep_small(&agent, logs::LIMIT).await;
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

/// The agent's identity, made at its first start.
fn kept_identity(env: &Env, root: &Path) -> std::io::Result<String> {
    fs::create_dir_all(root)?;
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
