//! The test's side of a node with real containers.

use super::{
    ContainerOptions, entry, gateway,
    keeper::{ID_BYTES, Keeper, Layout},
    node_images::Source,
    protocol::{
        AGENT_SOCKET, LOG_FILE, NODE_API_SOCKET, NodeDir, Request, Response, Settings, receive,
        send,
    },
};
use crate::{
    Result, TestCluster,
    node::pod_range,
    report::failure,
    shared::{Boot, Shared},
};
use ipnet::IpNet;
use luthier_assembly::kit::{adjust_controllers, cluster_dns};
use luthier_env::{Cancel, Env, hex, lock};
use luthier_pki::CertificateAuthority;
use serde::de::DeserializeOwned;
use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    sync::{Arc, Mutex, OnceLock},
};
use tokio::{
    io::AsyncReadExt,
    net::{UnixListener, UnixStream},
};

/// An address that every machine has, so that a test needs no network.
pub(super) const NODE_ADDRESS: Ipv4Addr = Ipv4Addr::LOCALHOST;
const MAX_REPORTED_LINES: usize = 10;

#[derive(Debug)]
pub(crate) struct RealNode {
    options: ContainerOptions,
    keeper: Keeper,
    dir: NodeDir,
    authority: Arc<CertificateAuthority>,
    /// The address at which pods reach the API, and its listener until that is served.
    api: SocketAddr,
    listener: Mutex<Option<TcpListener>>,
    /// The range of ClusterIPs, once a master has been configured.
    services: OnceLock<IpNet>,
    /// The images that the test has loaded, oldest first.
    images: Mutex<Vec<Source>>,
    /// The end of the latest run whose agent has started.
    run: Mutex<Option<Cancel>>,
}

impl RealNode {
    /// Creates the namespaces and directories of a node that is still off.
    pub(crate) async fn create(env: &Env, mut options: ContainerOptions) -> Result<Self> {
        if env.is_simulated() {
            return Err("real containers need real time: call start() in place of run()".into());
        }
        entry::check()?;
        let registries = options.registries_file.take();
        options.registries_file = registries.map(std::path::absolute).transpose()?;

        let mut id = [0; ID_BYTES];
        env.secret("node id", &mut id);
        let layout = Layout {
            cache: options.cache_dir()?,
            id: hex(id).into(),
        };
        let dir = layout.node();
        let keeper = env.blocking(move || Keeper::start(&layout)).await??;

        let listener = TcpListener::bind((NODE_ADDRESS, 0))?;
        listener.set_nonblocking(true)?;
        Ok(Self {
            options,
            keeper,
            dir: NodeDir::open(&dir)?,
            authority: Arc::new(CertificateAuthority::create(env, "luthier-ca")?),
            api: listener.local_addr()?,
            listener: Mutex::new(Some(listener)),
            services: OnceLock::new(),
            images: Mutex::default(),
            run: Mutex::default(),
        })
    }

    /// Adds to a master what its pods need: a CA, the API's endpoint and the address of DNS.
    pub(crate) fn configure(
        self: &Arc<Self>,
        master: luthier_assembly::Builder,
    ) -> luthier_assembly::Builder {
        let pem = self.authority.certificate_pem().to_owned();
        let master = adjust_controllers(master, move |options| options.with_root_ca(pem));

        let node = self.clone();
        let master = master.with_authority(self.authority.clone());
        master.with_api(move |api| {
            let services = *node.services.get_or_init(|| api.service_ranges().0);
            api.with_cluster_dns(cluster_dns(services))
                .with_loopback_endpoints(true)
                .with_port(node.api.port())
                .with_advertise_address(node.api)
        })
    }

    /// Serves the API to pods, for as long as the cluster runs. A master has started.
    pub(crate) fn serve_pods(&self, cluster: &TestCluster) -> Result {
        let listener = lock(&self.listener).take().ok_or("it is served already")?;
        gateway::serve_pods(cluster, listener, &self.authority, self.services()?)
    }

    /// Starts the node with no containers, and returns once its agent has registered.
    pub(crate) async fn start(self: &Arc<Self>, shared: &Arc<Shared>, boot: &Boot) -> Result {
        let options = &shared.plan.nodes[0];
        let name = options.name.clone();
        let settings = Settings {
            name: name.clone(),
            labels: options.labels.clone(),
            taints: options.taints.clone(),
            capacity: options.capacity.clone(),
            authority_pem: self.authority.certificate_pem().to_owned(),
            api: self.api,
            services: self.services()?,
            max_cache_bytes: self.options.max_cache_bytes,
            registries_file: self.options.registries_file.clone(),
            images: lock(&self.images).clone(),
        };

        let node = self.clone();
        let dead = boot.dead.clone();
        let power_on = move || node.keeper.boot(|| !dead.is_cancelled());
        let started = async {
            let powered = boot.env.blocking(power_on).await;
            powered.map_err(io::Error::other)??;
            let listener = UnixListener::from_std(self.dir.listen(NODE_API_SOCKET)?)?;
            gateway::serve_node(shared, &boot.env, &name, listener);
            self.exchange::<()>(&Request::Start(Box::new(settings)))
                .await
        };
        let ((), mut power) = started.await.map_err(|error| {
            failure(format!("cannot start {name}: {error}{}", self.last_words()))
        })?;
        *lock(&self.run) = Some(boot.dead.clone());

        // A kill drops the task, and the agent exits when its connection closes.
        let shared = shared.clone();
        let keep_running = async move {
            drop(power.read_u8().await);
            shared.note(format!("the agent of {name} has ended"));
        };
        boot.env.spawn("power", keep_running).detach();
        Ok(())
    }

    /// Kills the node, and blocks until nothing of it remains.
    pub(crate) fn remove(&self) {
        self.keeper.stop();
    }

    pub(super) async fn load(&self, source: Source) -> io::Result<Vec<String>> {
        let (names, _) = self.call(&Request::Load(source.clone())).await?;
        lock(&self.images).push(source);
        Ok(names)
    }

    pub(crate) async fn connect_to_kubelet(&self) -> io::Result<UnixStream> {
        Ok(self.call::<()>(&Request::Kubelet).await?.1)
    }

    /// Opens a TCP connection from the node.
    pub(crate) async fn connect(&self, address: SocketAddr) -> io::Result<UnixStream> {
        Ok(self.call::<()>(&Request::Connect(address)).await?.1)
    }

    /// Returns whether an address is the node's, a pod's or a ClusterIP.
    pub(crate) fn has(&self, address: IpAddr) -> bool {
        let mut ranges = self.services.get().copied().into_iter();
        let is_pod = IpNet::from(pod_range(0)).contains(&address);
        address == NODE_ADDRESS || is_pod || ranges.any(|range| range.contains(&address))
    }

    /// Returns the agent's last warnings as a paragraph to append to an error, if there are any.
    pub(crate) fn last_words(&self) -> String {
        let log = fs::read_to_string(self.dir.path.join(LOG_FILE)).unwrap_or_default();
        let mut lines = Vec::from_iter(log.lines().rev().take(MAX_REPORTED_LINES));
        if lines.is_empty() {
            return String::new();
        }
        lines.reverse();
        format!("\nlast lines of the node's log:\n  {}", lines.join("\n  "))
    }

    fn services(&self) -> Result<IpNet> {
        Ok(*self.services.get().ok_or("no master has started")?)
    }

    async fn call<T: DeserializeOwned>(&self, request: &Request) -> io::Result<(T, UnixStream)> {
        if lock(&self.run).as_ref().is_none_or(Cancel::is_cancelled) {
            let why = "connection refused: the node is not running";
            return Err(io::Error::new(io::ErrorKind::ConnectionRefused, why));
        }
        self.exchange(request).await
    }

    async fn exchange<T: DeserializeOwned>(
        &self,
        request: &Request,
    ) -> io::Result<(T, UnixStream)> {
        let mut agent = UnixStream::connect(self.dir.socket(AGENT_SOCKET)).await?;
        send(&mut agent, request).await?;
        let response = receive::<Response<T>>(&mut agent).await;
        let response =
            response.map_err(|error| io::Error::other(format!("its agent has ended: {error}")))?;
        Ok((response.map_err(io::Error::other)?, agent))
    }
}
