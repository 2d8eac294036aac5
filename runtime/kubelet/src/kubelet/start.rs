//! The startup of a kubelet: its shared state, the Node's registration and its loops.

use super::{
    Builder, Kubelet,
    builder::Server,
    device_host,
    drain::{self, Grace, Sandboxes},
};
use crate::{
    agent::{
        Agent, config::Policy, directories::Directories, events::Events, id_ranges::IdRanges,
        local_node::LocalNode, node_state::NodeState, pod_manager::PodManager,
        pod_network::PodNetwork, records::RecordStore, runtime_class::RuntimeHandlers,
        timed_runtime::timed, watches::VolumeWatches,
    },
    containers::logs,
    error::{Error, ErrorKind, Result},
    network,
    node::{NodeManager, eviction::EvictionManager, image_gc, runtime_health, shutdown::logind},
    pods::{PodWorkers, StaticPods, maintain_qos_groups, offline},
    server::{AccessPolicy, KubeletServer},
    settings::{
        credentials::ImageCredentials, machine::Machine, options::KubeletOptions,
        thresholds::Signal,
    },
    spec::sysctls::AllowList,
    volumes,
};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, Pod};
use luthier_core::{Options, Runner};
use luthier_env::{Cancel, Env, lock};
use luthier_kube::{Informers, Objects, Recorder};
use luthier_macros::compiled_once;
use std::{fs, path::Path, sync::Arc, time::Duration};

/// The interval between checks for log rotation.
const LOG_ROTATION_PERIOD: Duration = Duration::from_secs(10);

/// An agent whose loops have not started.
struct Assembled {
    agent: Arc<Agent>,
    node_manager: NodeManager,
    pods: Objects<Pod>,
    informers: Informers,
    server: Option<(Server, AccessPolicy)>,
}

impl Builder {
    /// Rejects the patterns of unsafe sysctls that a start would. For the command line only.
    #[doc(hidden)]
    pub fn check_unsafe_sysctls(patterns: &[String]) -> std::io::Result<()> {
        AllowList::new("", patterns)
            .map(drop)
            .map_err(std::io::Error::other)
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
    #[compiled_once]
    pub async fn start(self) -> Result<Kubelet> {
        let takes_over = self.takes_over && self.identity.is_none();
        let Assembled {
            agent,
            node_manager,
            pods,
            informers,
            server,
        } = self.assemble()?;
        let port = node_manager.port;

        // Static pods are admitted by the Node's labels before the API is reachable.
        agent
            .node
            .set_last_read(Arc::new(node_manager.initial_node()));
        let static_pods = StaticPods::start(&agent);
        let connect = async {
            runtime_health::refresh(&agent.runtime_monitor()).await;
            let eviction = if agent.host.is_some() || *agent.options != KubeletOptions::default() {
                Some(EvictionManager::new(Arc::new(agent.eviction_context())).await)
            } else {
                None
            };
            let registered = node_manager.register(takes_over).await?;
            agent.services.ready().await; // needed for Service variables
            Ok((registered, eviction))
        };
        let (report, eviction) = luthier_env::select! {
            registered = connect => registered?,
            never = offline::restart_containers(&agent) => match never {},
        };

        let mut runner = Runner::new(agent.env.clone());
        let options = Options::default()
            .with_workers(16)
            .with_limit(Duration::from_secs(10));
        runner.add(PodWorkers::new(agent.clone(), pods), options);
        runner.service("node", |_, cancel| node_manager.run(report, cancel));
        runner.service("static pods", |_, cancel| static_pods.run(cancel));
        if let Some((Server { listeners, tls, .. }, access)) = server {
            let api = KubeletServer::new(Arc::new(agent.server_context()));
            runner.service("kubelet server", |_, cancel| {
                api.listen(listeners, tls, access, cancel)
            });
        }
        add_loop(&mut runner, "addresses", follow_addresses(agent.clone()));
        add_maintenance(&mut runner, &agent, eviction);
        let stop = Cancel::new();
        let work = runner.run(stop.clone());
        // The informers live as long as the loops that read them.
        let runner = agent
            .env
            .spawn(format!("kubelet {}", agent.node.name), async move {
                let report = work.await;
                drop(informers);
                report
            });
        Ok(Kubelet {
            agent,
            port,
            stop,
            runner,
        })
    }

    /// Ends the pods that an earlier agent has left, as [`Kubelet::terminate_pods`] does. It starts
    /// nothing and does not wait for the API. The sandboxes stay, for the caller to remove.
    ///
    /// # Errors
    /// [`ErrorKind::Disk`], [`ErrorKind::InvalidConfig`].
    #[compiled_once]
    pub async fn terminate_pods(mut self, limit: Duration) -> Result<()> {
        // No Node is registered, and a new identity on disk would hide the loss of the old one.
        self.identity.get_or_insert_default();
        let assembled = self.assemble()?;
        drain::run(&assembled.agent, Grace::OwnUpTo(limit), Sandboxes::Keep).await;
        Ok(())
    }

    fn assemble(mut self) -> Result<Assembled> {
        self.options.validate()?;
        self.client = luthier_kube::measured(&self.env, self.client, &self.metrics, "kubelet");
        self.runtime = timed(&self.env, self.runtime, &self.metrics);

        let credentials = ImageCredentials::new(self.env.clone(), &self.options)?;
        if let Some(root) = &self.root {
            if cfg!(not(target_os = "linux")) {
                let why = crate::error::needs_linux("a kubelet with a root directory");
                let root = root.display().to_string();
                return Err(Error::new(ErrorKind::InvalidConfig, "use", root).with_source(why));
            }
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
        let id_ranges = match &self.root {
            Some(root) => IdRanges::load(root).map_err(|e| {
                Error::new(ErrorKind::Disk, "use", root.display().to_string()).with_source(e)
            })?,
            None => IdRanges::default(),
        };
        let records = match &self.root {
            Some(root) => RecordStore::open(root).map_err(|e| {
                Error::new(ErrorKind::Disk, "use", root.display().to_string()).with_source(e)
            })?,
            None => RecordStore::default(),
        };
        let port = match &self.server {
            Some(server) => {
                let address = server.listeners[0].local_addr();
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
        let allocatable = machine.allocatable(&self.options, self.host.is_some())?;
        let mut pod_config = self.pod_config;
        self.options.configure_pods(&mut pod_config);
        pod_config.metrics = self.metrics.clone();
        pod_config.eviction_memory_bytes =
            self.options.hard_threshold(Signal::Memory, machine.memory);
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
        let node = LocalNode::new(self.name.clone(), nodes);
        let watches = self
            .volume_watches
            .unwrap_or_else(|| VolumeWatches::new(self.env.clone(), self.client.clone()));
        // Pods without a host send no traffic, and so keep every limit.
        let network = PodNetwork::new(self.network)
            .with_stable(self.is_network_stable)
            .with_runtime_bandwidth(self.host.is_none());
        let agent = Arc::new(Agent {
            started: self.env.wall(),
            pods: Arc::new(PodManager::new(
                &self.name,
                pods.clone(),
                pod_config,
                machine.memory,
            )),
            directories: Directories::new(self.env.clone(), self.root)
                .with_visible_root(self.visible_root)
                .with_volume_locator(self.volume_locator)
                .with_host_path_check(self.host_path_check)
                .with_log_links(self.log_links),
            env: self.env,
            client: self.client,
            handlers: RuntimeHandlers::new(self.runtime.clone()),
            runtime: self.runtime,
            host: self.host,
            network: Arc::new(network),
            resolv_conf: self.resolv_conf,
            pages: self.pages,
            id_ranges: Arc::new(id_ranges),
            watches,
            events: Events::new(events, node.clone()).with_namespaces(self.namespaces),
            services: informers.all(),
            node,
            addresses: self.addresses,
            allocatable,
            machine: Arc::new(machine),
            options: Arc::new(self.options),
            credentials: Arc::new(credentials),
            records: Arc::new(records),
            node_state: Arc::new(NodeState::new(self.metrics)),
            stats: Arc::default(),
            policy,
            tracker: Arc::default(),
            dns: self.dns,
            api_address: self.api_address,
        });
        let node_state = agent.node_state.clone();
        agent.pods.add_gate(move |pod| node_state.admit(pod));
        device_host::attach(&agent);
        let node_manager = NodeManager {
            context: Arc::new(agent.node_context()),
            labels: self.labels,
            taints: self.taints,
            identity,
            port,
            bound_ip: self.server.as_ref().and_then(|server| server.bound_ip),
        };
        Ok(Assembled {
            agent,
            node_manager,
            pods,
            informers,
            server: self.server.map(|server| (server, self.access)),
        })
    }
}

/// Adds the loops that look after the node's resources.
fn add_maintenance(runner: &mut Runner, agent: &Arc<Agent>, eviction: Option<EvictionManager>) {
    let (of_network, of_groups) = (agent.clone(), agent.clone());
    runner.service("pod network", |_, cancel| async move {
        // Boxed, so that its memory is freed if it ends early.
        Box::pin(network::maintain(of_network.networking(), cancel.clone())).await;
        cancel.cancelled().await;
    });
    runner.service("qos cgroups", |_, cancel| async move {
        maintain_qos_groups(of_groups.qos_groups(), cancel).await;
    });
    if let Some(eviction) = eviction {
        add_loop(runner, "eviction", eviction.run());
        let collector = agent.image_collector();
        add_loop(runner, "image gc", async move {
            image_gc::run(&collector).await;
        });
    }
    if runtime_health::is_monitored(&*agent.runtime) {
        let monitor = agent.runtime_monitor();
        add_loop(runner, "runtime health", async move {
            runtime_health::monitor(&monitor).await;
        });
    }
    if agent.options.shutdown.is_set() && agent.host.is_some() {
        let agent = agent.clone();
        add_loop(runner, "logind", async move {
            logind::run(agent.node_shutdown()).await;
        });
    }
    if agent.directories.root.is_some() {
        let of_plugins = agent.clone();
        add_loop(runner, "volume plugins", async move {
            let plugins = of_plugins.pods.config.volume_plugins.iter();
            join_all(plugins.map(|plugin| plugin.run(of_plugins.node.cache()))).await;
            // A service that ends counts as failed.
            std::future::pending::<()>().await;
        });

        let agent = agent.clone();
        add_loop(runner, "logs", async move {
            loop {
                agent.env.sleep(LOG_ROTATION_PERIOD).await;
                logs::rotate_logs(
                    &agent.env,
                    &*agent.runtime,
                    &agent.directories,
                    &agent.options,
                )
                .await;
            }
        });
    }
}

/// Updates the Node and every pod after each change of the node's addresses.
async fn follow_addresses(agent: Arc<Agent>) {
    loop {
        agent.addresses.changed().await;
        agent.node_state.changed.notify_one();
        let uids = Vec::from_iter(lock(&agent.pods.entries).keys().cloned());
        for uid in uids {
            agent.pods.request_sync(&uid);
        }
    }
}

/// Runs `work` until the runner stops.
fn add_loop(
    runner: &mut Runner,
    name: &'static str,
    work: impl Future<Output = ()> + Send + 'static,
) {
    runner.service(name, |_, cancel| async move {
        luthier_env::select! { () = work => {}, () = cancel.cancelled() => {} }
    });
}

/// Loads the agent's identity, or generates and stores it on the first start.
fn load_or_create_identity(env: &Env, root: &Path) -> std::io::Result<String> {
    let file = root.join("agent-id");
    if let Ok(text) = fs::read_to_string(&file)
        && !text.trim().is_empty()
    {
        return Ok(text.trim().to_owned());
    }
    let id = env.fresh_rng("agent identity").uuid();
    luthier_env::replace_file(&file, id.as_bytes())?;
    Ok(id)
}
