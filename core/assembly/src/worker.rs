//! A real node: container runtime, kubelet, network and local storage. See [`Worker`].

mod addresses;
mod builder;
mod certificate_metrics;
#[cfg(feature = "testing")]
pub(crate) mod given;
mod join;
mod kubelet_port;
mod leftovers;
#[cfg(feature = "server")]
mod local;
#[cfg(feature = "net-wireguard")]
mod mesh_status;
mod network;
mod own_leftovers;
mod parts;
mod paths;
mod plugins;
mod purge;
mod runtime;
mod settings;
mod storage;
#[cfg(test)]
mod tests;
mod tunnels;

pub use builder::Builder;
pub use runtime::{BuiltInRuntime, RuntimeKind};
pub use settings::{Event, NetworkKind};

use crate::{
    ClusterNetwork, DataDir, DataDirSource, Error, ErrorKind,
    data_dir::{Claim, remove_file},
    machine::{Latest, node_name},
    terms::{ANY_NODE_NAME, GIVEN_NODE_ADDRESS, NODE_ADDRESS},
};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, runtime::wait::await_condition};
use luthier_core::{Runner, ShutdownReport};
use luthier_env::{Cancel, Env, Message, Task, error_chain, message};
use luthier_kube::Informers;
use luthier_kubelet::{Kubelet, NodeAddresses};
use luthier_macros::compiled_once;
use luthier_pki::ServerIdentity;
use luthier_runtime::ContainerRuntime;
use network::Network;
use paths::StandardPaths;
use settings::Settings;
use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

/// Grace period for containers when the worker is shut down.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Subdirectory of the data directory that holds the kubelet's state.
const KUBELET_DIR: &str = "agent";
/// The role in which a worker claims its data directory.
const ROLE: &str = "worker";

/// A running node, as `luthier agent` runs it: a container runtime, the kubelet, the pod network,
/// Services, cluster DNS and the volumes of the StorageClass `local-path`.
///
/// [`Worker::builder`] joins a cluster by URL and token. `ControlPlane::local_worker` returns the
/// same builder for a node in the control plane's own process.
///
/// ```no_run
/// use luthier::{Worker, env::Env};
///
/// fn main() -> Result<(), Box<dyn std::error::Error>> {
///     luthier::run_if_asked();
///     let token = std::fs::read_to_string("token")?.trim().parse()?;
///     tokio::runtime::Runtime::new()?.block_on(async {
///         let builder = Worker::builder(Env::real()).data_dir("node-data");
///         let worker = builder.join("https://server:6443").with_token(token).start().await?;
///         luthier::kube::shutdown_signal().await?;
///         worker.stop().await;
///         Ok(())
///     })
/// }
/// ```
///
/// # Defaults
/// | | runtime | network |
/// |---|---|---|
/// | as root, with the features `oci` and `net-linux` | [containers](RuntimeKind::Oci) | [an address for each pod](NetworkKind::Ptp) |
/// | as root, with the feature `oci` | containers | [the host's](NetworkKind::Host) |
/// | after `DataDir::enter_namespaces`, with the feature `rootless` | containers | an address for each pod |
/// | otherwise | [host programs](RuntimeKind::Process) | the host's |
///
/// What a default leaves out is reported as an [`Event::Note`]. To get an error instead, name the
/// kind that you need.
///
/// # Guarantees
/// - Pods outlive the worker, unless it is [shut down](Self::shutdown). The next worker on the same
///   data directory adopts them. Dropping a worker stops it.
/// - So does the cluster DNS of a built-in network, in a program that calls
///   [`run_if_asked`](crate::run_if_asked).
/// - A worker that has joined renews its certificates, and needs its token only once.
/// - It opens a tunnel to each server, and so needs no incoming connection from them.
/// - A worker that was given no address follows the machine's, without restarting a container.
///
/// # Assumptions
/// With a built-in runtime, `main` calls [`run_if_asked`](crate::run_if_asked) first.
#[must_use = "dropping it stops the worker"]
pub struct Worker {
    env: Env,
    addresses: Latest<Vec<IpAddr>>,
    client: Client,
    kubelet: Kubelet,
    runtimes: purge::Runtimes,
    network: Network,
    loops: Loops,
    following: Loops,
    plugins: Loops,
    has_certificate: Cancel,
    paths: StandardPaths,
    claim: Claim,
    data: DataDir,
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut s = f.debug_struct("Worker");
        s.field("name", &self.name())
            .field("address", &self.address())
            .finish_non_exhaustive()
    }
}

impl Worker {
    /// Returns a builder for a node that joins a cluster. It needs [`data_dir`](Builder::data_dir)
    /// and [`join`](Builder::join).
    pub fn builder(env: Env) -> Builder {
        Builder::new(env)
    }

    /// Returns the name of the Node.
    pub fn name(&self) -> &str {
        self.kubelet.node_name()
    }

    /// Returns the node's current IP address.
    pub fn address(&self) -> IpAddr {
        self.addresses.get()[0]
    }

    /// Returns a client with the permissions of this node.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Returns whether a network plugin gives pods addresses of their own.
    pub fn has_pod_network(&self) -> bool {
        self.network.attaches_pods()
    }

    /// Waits, without a time limit, until the Node is Ready and has the certificate with which it
    /// serves logs and exec.
    ///
    /// The status of an earlier run never counts: [`start`](Builder::start) has replaced it.
    ///
    /// # Errors
    /// Fails if the Node cannot be watched.
    #[compiled_once]
    pub async fn ready(&self) -> Result<(), Error> {
        let is_ready = |node: Option<&Node>| {
            let conditions = node.and_then(|n| n.status.as_ref()?.conditions.as_ref());
            let mut conditions = conditions.into_iter().flatten();
            conditions.any(|c| c.type_ == "Ready" && c.status == "True")
        };
        let ready = await_condition(Api::all(self.client()), self.name(), is_ready).await;
        ready.map_err(|e| Error::caused(ErrorKind::Request, &e).with_op("watch"))?;
        self.has_certificate.cancelled().await;
        Ok(())
    }

    /// Stops the worker. Its pods keep running, and the kernel keeps forwarding their traffic.
    #[compiled_once]
    pub async fn stop(self) {
        self.kubelet.stop().await;
        self.network.stop().await;
        self.following.stop().await;
        self.plugins.stop().await;
        self.loops.stop().await;
        crate::heap::release_free_pages(&self.env).await;
    }

    /// Stops the worker and its pods, and removes their containers, mounts and network from this
    /// machine. Containers have 10 s to exit.
    ///
    /// The API is not updated, so the next worker on this data directory runs the same pods again.
    /// Call it while the control plane still runs.
    ///
    /// # Errors
    /// Fails if something cannot be removed. The rest is still removed, and
    /// [`purge`](Self::purge) tries again.
    #[compiled_once]
    pub async fn shutdown(self) -> Result<(), Error> {
        self.kubelet.drain(SHUTDOWN_GRACE_PERIOD).await;
        self.following.stop().await;
        self.plugins.stop().await;
        self.loops.stop().await;
        let network = self.network.tear_down().await;
        // The purge needs their lock.
        drop(self.paths);
        let purged = purge::purge(&self.env, &self.data, &self.runtimes).await;
        drop(self.claim);
        crate::heap::release_free_pages(&self.env).await;
        purged.and(network).map_err(|e| e.with_op("shut down"))
    }

    /// Stops the worker, and [ends its pods and their volumes](Kubelet::terminate_pods) in order.
    /// Each pod has its own grace period, up to `limit`. [`purge`](Self::purge) removes the rest.
    #[compiled_once]
    pub async fn terminate_pods(self, limit: Duration) {
        self.kubelet.terminate_pods(limit).await;
        self.network.stop().await;
        self.following.stop().await;
        self.plugins.stop().await;
        self.loops.stop().await;
        crate::heap::release_free_pages(&self.env).await;
    }

    /// Does as [`terminate_pods`](Self::terminate_pods) for the pods that a stopped or killed worker
    /// has left. It needs no API, and knows only the built-in runtimes and CSI volumes.
    ///
    /// # Errors
    /// Fails if a worker is using the directory, or its records cannot be read. A pod or a volume
    /// that does not end is logged.
    #[compiled_once(Self)]
    pub async fn terminate_leftover_pods(
        env: &Env,
        data: &DataDir,
        limit: Duration,
    ) -> Result<(), Error> {
        let _claim = data.claim(ROLE)?;
        Box::pin(leftovers::terminate(env, data, limit, &[])).await
    }

    /// Kills the containers that stopped workers have left for a data directory, and removes their
    /// mounts and network, as `luthier down` does. It gives back the
    /// [standard paths](Builder::with_standard_paths). The directory's data and images are kept.
    ///
    /// It knows only the built-in runtimes and networks. Without any leftovers it does nothing.
    ///
    /// # Errors
    /// Fails if the path is not a data directory, a worker is using it, or something cannot be
    /// removed.
    #[compiled_once(Self)]
    pub async fn purge(env: &Env, data_dir: impl Into<DataDirSource>) -> Result<(), Error> {
        let source = data_dir.into();
        let purged = async {
            if !source.path().join("id").exists() {
                let path = source.path().display();
                let message = format!("{path} is not a Luthier data directory");
                return Err(Error::message(ErrorKind::DataDir, message));
            }
            let data = source.open()?;
            let _claim = data.claim(ROLE)?;
            runtime::record::check_own_parts(&data, &[])?;
            purge::purge(env, &data, &purge::Runtimes::BUILT_IN).await
        };
        purged.await.map_err(|e| e.with_op("purge"))
    }

    /// Starts the node's components, once it has access to its cluster.
    async fn start(
        cx: Context,
        addresses: addresses::Addresses,
        claim: Claim,
        attachment: runtime::Attachment,
        hooks: Vec<builder::Hook>,
    ) -> Result<Self, Error> {
        let Context { env, settings, .. } = &cx;
        let is_foreign = |ip: &&IpAddr| std::net::UdpSocket::bind((**ip, 0)).is_err();
        for address in cx.addresses.iter().filter(is_foreign) {
            warn!(
                "{GIVEN_NODE_ADDRESS} {address} is not an address of this machine: logs, exec and \
                 node ports work only if it is forwarded here"
            );
        }
        // From now on, because the kubelet of an agent that starts offline waits for its server.
        let of_kubelet = NodeAddresses::new(cx.addresses.clone())
            .with_external(settings.external_addresses.clone());
        let connection = cx.access.certificates.connection();
        let follow = addresses.follow(env.clone(), of_kubelet.clone(), connection);
        let mut runner = Runner::new(env.clone());
        add_service(&mut runner, "addresses", follow);
        let following = Loops::spawn(env, "addresses", runner);

        let mut runner = Runner::new(env.clone());
        let volumes = storage::add(&cx, &mut runner)?;
        let has_certificate = Cancel::new();
        let (cx, network) = network::start(cx, attachment).await?;
        let of_kubelet = private_addresses(&cx, &network).unwrap_or(of_kubelet);
        report_loopback(&cx, &network);
        let kubelet = async {
            let runtime = runtime::open(&cx, &network).await?;
            let builder = kubelet_builder(&cx, &network, runtime.clone())?;
            let builder = storage::configure(&cx, builder, volumes, &network.conditions)?;
            let metrics = builder.metrics().clone();
            let csi = plugins::open_csi(&cx, &*runtime, metrics).await?;
            let (builder, plugins) = plugins::start(&cx, builder, csi.clone(), &mut runner)?;
            let builder = network.configure(&cx, builder.changing_addresses(of_kubelet));
            let mut builder = hooks
                .into_iter()
                .fold(builder, |builder, hook| hook(builder));
            // Last, so that an embedder's plugin keeps the CSI volumes that it supports.
            if let Some(csi) = csi {
                builder = builder.volume_plugin(csi);
            }
            match builder.start().await {
                Ok(kubelet) => Ok((kubelet, plugins)),
                Err(error) => Err(kubelet_error(&error, &cx.name, &cx.data)),
            }
        };
        let (kubelet, plugins) = match kubelet.await {
            Ok(started) => started,
            Err(error) => {
                network.abandon(&cx).await;
                return Err(error);
            }
        };
        if let Err(error) = node_name::record(cx.data.path(), kubelet.node_name()) {
            warn!("cannot save the node's name for the next start: {error}");
        }
        if let Err(error) = remove_file(&cx.data.join(node_name::TAKEOVER_FILE)) {
            warn!("the next start may take over the Node again: {error}");
        }
        cx.data.settle_reservations();
        tunnels::add(&cx, &kubelet, &mut runner);

        let (env, addresses) = (cx.env.clone(), cx.latest_addresses.clone());
        match cx.access.certificates {
            Certificates::Requested(renewal) => {
                let installed = has_certificate.clone();
                let work = renewal.keep_valid(env, addresses, cx.access.serving, installed);
                add_service(&mut runner, "certificates", work);
            }
            #[cfg(feature = "server")]
            Certificates::Local(serving) => {
                let with_private = cx
                    .private_address
                    .map(|ip| Latest::new(vec![cx.address, ip]));
                let work = local::follow_addresses(env, serving, with_private.unwrap_or(addresses));
                add_service(&mut runner, "certificates", work);
                has_certificate.cancel();
            }
            #[cfg(feature = "testing")]
            Certificates::None => has_certificate.cancel(),
        }
        Ok(Self {
            loops: Loops::spawn(&cx.env, "worker", runner),
            env: cx.env,
            addresses: cx.latest_addresses,
            following,
            plugins,
            client: cx.access.client,
            kubelet,
            runtimes: purge::Runtimes::of(&cx.settings),
            network,
            has_certificate,
            paths: cx.paths,
            claim,
            data: cx.data,
        })
    }
}

/// The inputs of a node's components.
struct Context {
    env: Env,
    settings: Settings,
    name: String,
    /// The first of `addresses`.
    address: IpAddr,
    /// The addresses at the start, the primary one first.
    addresses: Vec<IpAddr>,
    latest_addresses: Latest<Vec<IpAddr>>,
    /// The address that the node shows in place of loopback. [`network::start`] chooses it.
    private_address: Option<IpAddr>,
    /// The cluster's network settings, with this node's overrides.
    network: ClusterNetwork,
    data: DataDir,
    /// The path under which drivers see the kubelet's root directory, [`KUBELET_DIR`] in `data`.
    visible_root: PathBuf,
    paths: StandardPaths,
    access: Access,
    informers: Informers,
    #[cfg(feature = "net-linux")]
    machine: crate::rootless::Machine,
}

/// The credentials and cluster settings that a node runs with.
struct Access {
    client: Client,
    authority_pem: String,
    /// The kubelet's serving certificate.
    serving: ServerIdentity,
    certificates: Certificates,
    /// The API server address for pods on the host's network, which has no ClusterIPs.
    api: Option<SocketAddr>,
    /// The same for pods on another network without ClusterIPs.
    advertised_api: Option<SocketAddr>,
    /// The addresses of the store's members, if the control plane is in this process.
    store_sockets: Option<Latest<Vec<SocketAddr>>>,
    ranges: KnownRanges,
    /// The cluster DNS domain.
    domain: String,
    /// The addresses of the Service `kube-dns`.
    #[cfg(feature = "net-linux")]
    cluster_dns: Vec<IpAddr>,
    network: ClusterNetwork,
    defaults: crate::Defaults,
}

/// The source of a node's certificates.
enum Certificates {
    /// The cluster that the node has joined signs them.
    Requested(Box<join::Renewal>),
    /// The control plane in this process issues them.
    #[cfg(feature = "server")]
    Local(Box<crate::https::ChangingIdentity>),
    /// The node of a test cluster needs none.
    #[cfg(feature = "testing")]
    None,
}

impl Certificates {
    /// Returns the connection of a node that has joined.
    fn connection(&self) -> Option<crate::remote::Failover> {
        self.renewal().map(join::Renewal::connection)
    }

    /// Returns the renewal of a node that has joined.
    fn renewal(&self) -> Option<&join::Renewal> {
        match self {
            Self::Requested(renewal) => Some(renewal),
            #[cfg(feature = "server")]
            Self::Local(_) => None,
            #[cfg(feature = "testing")]
            Self::None => None,
        }
    }
}

/// The Service and pod CIDRs from a server's settings. Empty if the API server publishes none.
#[derive(Debug, Default)]
struct KnownRanges {
    services: Vec<IpNet>,
    pods: Vec<IpNet>,
}

/// Running control loops. Dropping it stops them.
#[derive(Debug)]
struct Loops {
    stop: Cancel,
    task: Task<ShutdownReport>,
}

impl Loops {
    fn spawn(env: &Env, name: &'static str, runner: Runner) -> Self {
        let stop = Cancel::new();
        Self {
            task: env.spawn(name, runner.run(stop.clone())),
            stop,
        }
    }

    async fn stop(mut self) {
        self.stop.cancel();
        if let Err(error) = (&mut self.task).await {
            error!("a part of the worker stopped unexpectedly: {error}");
        }
    }
}

impl Drop for Loops {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Runs `work` until it ends or the runner stops. The service itself ends only with the runner.
fn add_service(
    runner: &mut Runner,
    name: &'static str,
    work: impl Future<Output = ()> + Send + 'static,
) {
    runner.service(name, |_, stop| async move {
        luthier_env::select! {
            () = stop.cancelled() => {}
            () = work => stop.cancelled().await,
        }
    });
}

/// Returns the kubelet's addresses if the node has a private one. They never change.
fn private_addresses(cx: &Context, network: &Network) -> Option<NodeAddresses> {
    let external = cx.settings.external_addresses.clone();
    let addresses = NodeAddresses::new([cx.private_address?]).with_private_primary();
    let addresses = addresses.with_external(external);
    if network.is_apart_from_machine() {
        return Some(addresses.with_host_programs_at(cx.address));
    }
    Some(addresses)
}

/// Gives the Node a condition if it is bound to loopback, and its pods have no other address for it.
fn report_loopback(cx: &Context, network: &Network) {
    let is_bound = cx.address.is_loopback() && cx.settings.bind_address == Some(cx.address);
    let is_unreachable = is_bound && network.attaches_pods() && cx.private_address.is_none();
    let message = is_unreachable.then(|| {
        format!(
            "the hostIP of this node's pods is {}, at which a pod calls itself, because the node \
             cannot have a private address (docs/operate/addresses.md). If pods must reach \
             their node, give {NODE_ADDRESS} an address other than loopback",
            cx.address
        )
    });
    network
        .conditions
        .report("HostIPUnreachable", "Loopback", message);
}

fn kubelet_builder(
    cx: &Context,
    network: &Network,
    runtime: Arc<dyn ContainerRuntime>,
) -> Result<luthier_kubelet::Builder, Error> {
    let Context {
        settings, access, ..
    } = cx;
    // From a network of its own, a relay leads to the kubelet.
    let private = cx
        .private_address
        .filter(|_| !network.is_apart_from_machine());
    let (listener, further) = kubelet_port::open(cx, private)?;
    let tls = luthier_pki::ServerTls::new(&cx.env, &access.serving, &access.authority_pem);
    let tls = tls.map_err(|e| Error::caused(ErrorKind::Certificate, &e))?;
    let mut builder = Kubelet::builder(cx.env.clone(), access.client.clone(), runtime)
        .node_name(&cx.name)
        .root_dir(cx.data.join(KUBELET_DIR))
        .visible_root_dir(&cx.visible_root)
        .labels(settings.labels.clone())
        .taints(settings.taints.clone())
        .allowed_unsafe_sysctls(settings.unsafe_sysctls.clone())
        .serve_https(listener, tls);
    if !settings.kubelet_addresses.is_empty() || cx.private_address.is_some() {
        builder = builder.serve_at(kubelet_port::local_ip(cx), further);
    }
    certificate_metrics::add(builder.metrics(), &cx.env, access);
    builder = cx.paths.configure(builder);
    if cx.data.join(node_name::TAKEOVER_FILE).exists() {
        builder = builder.take_over_node();
    }
    Ok(match settings.max_pods {
        Some(count) => builder.max_pods(count),
        None => builder,
    })
}

fn kubelet_error(error: &luthier_kubelet::Error, name: &str, data: &DataDir) -> Error {
    let hint = match error.kind() {
        luthier_kubelet::ErrorKind::NameTaken => message!(
            " ({ANY_NODE_NAME} sets the name). If a failed join has left that node, run \
             `kubectl delete node {name}`. If this machine replaces it, create the file {} to keep \
             the Node and its volumes",
            data.join(node_name::TAKEOVER_FILE).display()
        ),
        _ => Message::default(),
    };
    let message = message!("{}{hint}", error_chain(error));
    Error::message(ErrorKind::Node, message)
}
