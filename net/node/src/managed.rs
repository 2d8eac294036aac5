//! A node's network that is fed with plain data.

mod attachments;
mod backends;
mod dataplane;
#[cfg(feature = "rootless")]
mod joints;
mod routes;

pub use backends::Backend;
pub use dataplane::NodePorts;
pub use routes::Topology;

use crate::{
    address::Latest,
    namespace::{self, Machine, in_node},
    network::{NodeNetwork, add_service},
    options::{ADDRESS_FILE, ATTACHED_DIRECTORY, NetworkOptions},
    overlay_kind::OverlayKind,
};
use attachments::Attachments;
use backends::Backends;
use luthier_core::{Runner, ShutdownReport};
use luthier_env::{Cancel, CancelOnDrop, Check, Env, Impact, Task, error_chain};
use luthier_macros::compiled_once;
use luthier_net::{Error, ErrorKind, NetworkPlugin, NodeRoute, Result, Wrapped};
use luthier_net_linux::HostFirewall;
use routes::Routes;
use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const FIREWALL_INTERVAL: Duration = Duration::from_secs(2);

/// A node's network that keeps the machine in step with a [`Topology`] and named [`Backend`]s.
/// Dropping it stops it without waiting.
///
/// # Expected flow
/// [Start](Self::start) it with the last known topology, and attach pods with its
/// [`plugin`](Self::plugin). Every few seconds, send what it [advertises](Self::advertised) to all
/// nodes, this one included, which [set](Self::set_topology) it. Pass all backends
/// [once](Self::replace_backends), and then [each change](Self::set_backend).
///
/// # Guarantees
/// - Until the backends are first replaced, the names of the last run are served, and so are its
///   service addresses in nftables.
/// - A step that fails is repeated, and fails the health check `routes`, `services`, `firewall` or
///   `relays`.
///
/// # Caveats
/// - The mesh carries the traffic between pod ranges. A pod reaches a peer's own address like any
///   other machine, in the clear, so no peer can draw traffic by claiming an address.
/// - In the namespaces of a node without root, pods reach each other and other machines, and host
///   ports are relayed. They reach neither this machine nor the pods of peers.
#[derive(Debug)]
pub struct ManagedNetwork {
    plugin: Arc<dyn NetworkPlugin>,
    topology: Latest<Topology>,
    advertised: Latest<NodeRoute>,
    backends: Arc<Backends>,
    stop: CancelOnDrop,
    tasks: Vec<Task<ShutdownReport>>,
}

impl ManagedNetwork {
    /// Opens the network, applies `topology`, and starts the upkeep in tasks of `env`.
    ///
    /// # Errors
    /// Those of [`NodeNetwork::open`], and if the node's own ranges are unusable or taken.
    /// [`ErrorKind::Taken`] if a range [of the cluster](NetworkOptions::with_cluster) has the node's
    /// address. The machine's network is then unchanged.
    #[compiled_once(Self)]
    pub async fn start(env: &Env, options: NetworkOptions, topology: Topology) -> Result<Self> {
        let topology = Latest::new(topology);
        let (addresses, tracker) = options.choose_addresses()?;
        check_outside_cluster(&options, &addresses.get())?;
        let attached = options.directory.join(ATTACHED_DIRECTORY);
        let mut options = options
            .with_addresses(addresses.clone())
            .with_machine(Machine::current())
            .with_pods_dir(attached)
            .with_mesh_peers(Arc::new(routes::InMesh(topology.clone())));
        // No packet from another machine can enter the namespace. The mesh is refused instead.
        if namespace::is_active() && options.overlay != OverlayKind::WireGuard {
            options.overlay = OverlayKind::None;
        }

        let mut on_machine = Runner::new(env.clone());
        if let Some(tracker) = tracker {
            add_service(&mut on_machine, "address", tracker.run(env.clone()));
        }
        #[cfg(feature = "rootless")]
        joints::add(env, &options, addresses.clone(), &mut on_machine).await?;

        let mut network = in_node(Self::start_here(env.clone(), options, topology)).await?;
        #[cfg(feature = "rootless")]
        joints::add_node_ports(
            env,
            addresses,
            network.backends.node_ports.clone(),
            &mut on_machine,
        );
        let upkeep = on_machine.run(network.stop.0.clone());
        network.tasks.push(env.spawn("machine network", upkeep));
        Ok(network)
    }

    /// Starts in the network namespace of the calling thread.
    async fn start_here(
        env: Env,
        options: NetworkOptions,
        topology: Latest<Topology>,
    ) -> Result<Self> {
        let network = NodeNetwork::open(&env, options.clone()).await?;
        if let Err(why) = network.nft() {
            tracing::warn!("without nft, pods have no host ports and no masquerading ({why})");
        }
        let services = network.open_services(network.inputs.addresses.get())?;
        let routes = Routes::start(network.clone(), services.clone(), topology.clone()).await?;
        let advertised = routes.advertised.clone();
        let backends = Arc::new(Backends::new(network.zone().clone(), &options));

        let mut runner = Runner::new(env.clone());
        network.add_upkeep(&mut runner, None);
        network.add_overlay_upkeep(&mut runner);
        runner.service("routes", |env, stop| routes.run(env, stop));
        runner.service("services", {
            let backends = backends.clone();
            let network = network.clone();
            |_, stop| backends.serve(network, services, stop)
        });
        if let Some(firewall) = network.firewall() {
            let network = network.clone();
            let ports = backends.node_ports.clone();
            runner.service("firewall", |env, stop| {
                keep_open(env, network, ports, firewall, stop)
            });
        }

        let plugin = Arc::new(Wrapped(Attachments { network }));
        #[cfg(feature = "rootless")]
        let plugin = crate::rootless::plugin_in_node(plugin);
        let stop = CancelOnDrop::default();
        let tasks = vec![env.spawn("node network", runner.run(stop.0.clone()))];
        Ok(Self {
            plugin,
            topology,
            advertised,
            backends,
            stop,
            tasks,
        })
    }

    /// Returns the plugin that attaches pods. The network configures it.
    pub fn plugin(&self) -> Arc<dyn NetworkPlugin> {
        self.plugin.clone()
    }

    /// Returns this node as its peers must know it: with its current addresses, and the overlay's
    /// annotations, such as its public key.
    pub fn advertised(&self) -> NodeRoute {
        self.advertised.get()
    }

    /// Replaces the node's ranges and peers. They are applied in the background. A pod keeps an
    /// address of a former range, which peers cannot reach, until it is attached again.
    pub fn set_topology(&self, topology: Topology) {
        self.topology.set(topology);
    }

    /// Returns the domain below which backends have their names, `default.svc.DOMAIN`. Put it into
    /// the search list of pods.
    pub fn search_domain(&self) -> &str {
        &self.backends.domain
    }

    /// Adds or replaces the backend `name`, or removes it.
    ///
    /// # Errors
    /// [`Unsupported`](luthier_net::ErrorKind::Unsupported) if the name is no DNS label in lower
    /// case, a port is 0, or a service address is outside the service ranges or is that of DNS.
    /// [`Taken`](luthier_net::ErrorKind::Taken) if another backend has one of its service ports.
    /// Nothing is changed then.
    pub fn set_backend(&self, name: &str, backend: Option<Backend>) -> Result<()> {
        self.backends.set(name, backend)
    }

    /// Replaces all backends. From now on, any other name is known not to exist.
    ///
    /// # Errors
    /// As [`set_backend`](Self::set_backend). That backend is left out, and the others are served.
    pub fn replace_backends(&self, all: BTreeMap<String, Backend>) -> Result<()> {
        self.backends.replace(all)
    }

    /// Replaces the ports of the node's addresses and of 127.0.0.1 that lead to pods, on any node.
    /// Call it before the backends are first replaced, which ends those of the last run.
    ///
    /// Without root or `nft`, this process listens on them, and the machine's firewall applies. A
    /// port that cannot be served fails the health check `services` or `relays`.
    pub fn set_node_ports(&self, ports: NodePorts) {
        self.backends.node_ports.set(ports);
    }

    /// Stops the upkeep, and leaves the machine as it is.
    pub async fn stop(self) {
        self.stop.0.cancel();
        for task in self.tasks {
            if let Err(error) = task.await {
                tracing::error!("a part of the network stopped unexpectedly: {error}");
            }
        }
    }

    /// Removes a network that is not running from the machine, as [`NodeNetwork::purge`] does.
    #[compiled_once(Self)]
    pub async fn purge(env: &Env, options: &NetworkOptions) -> Result<()> {
        let env = env.clone();
        let owned = options.clone();
        in_node(async move { NodeNetwork::purge(&env, &owned).await }).await?;

        for name in [ATTACHED_DIRECTORY, ADDRESS_FILE] {
            let path = options.directory.join(name);
            luthier_fstree::remove(&path)
                .map_err(|e| Error::io("remove", path.display().to_string(), e))?;
        }
        Ok(())
    }
}

/// Refuses ranges whose routes would cut the machine off from its own network.
fn check_outside_cluster(options: &NetworkOptions, addresses: &[IpAddr]) -> Result<()> {
    for address in addresses {
        if let Some(range) = options.cluster.iter().find(|r| r.contains(address)) {
            let what = format!("{range} (by this machine's address {address})");
            return Err(Error::new(ErrorKind::Taken(what), "set up", "pod network"));
        }
    }
    Ok(())
}

async fn keep_open(
    env: Env,
    network: NodeNetwork,
    ports: Latest<NodePorts>,
    mut firewall: HostFirewall,
    stop: Cancel,
) {
    let check = env.check(
        "firewall",
        "opening the machine's firewall",
        Impact::Advisory,
    );
    let traffic = || {
        let mut traffic = network.traffic();
        traffic.frontend_ports.extend(ports.get().into_keys());
        traffic
    };
    loop {
        // Not cancelled: `purge` must not overtake a change that firewalld is still making.
        report(&check, firewall.sync(traffic).await);
        luthier_env::select! {
            () = stop.cancelled() => return,
            () = env.sleep(FIREWALL_INTERVAL) => {}
        }
    }
}

/// Records the outcome of a step, and returns the time until the next.
fn report(check: &Check, outcome: Result<()>) -> Duration {
    match outcome {
        Ok(()) => {
            check.passed();
            RESYNC_INTERVAL
        }
        Err(error) => {
            check.failed(error_chain(&error));
            RETRY_INTERVAL
        }
    }
}
