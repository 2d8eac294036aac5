use crate::{
    BlockedPort, Endpoint, Error, ErrorKind, Frontend, FrontendKind, IpFamily, NodeAddresses,
    NodeRanges, Protocol, Result, Service, ServiceDataplane, ServiceDelta, ServiceState,
};
use async_trait::async_trait;
use balancer::Balancer;
use budget::Budgets;
use ipnet::IpNet;
use luthier_env::{Env, Task};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

mod balancer;
mod blocked;
mod budget;
mod copy;
mod forwarder;
mod sockets;
mod tcp;
mod udp;

pub use forwarder::PortForwarder;
pub use sockets::{EndpointSockets, LocalSockets};

/// A [`ServiceDataplane`] that listens on the frontends and proxies their traffic in this process.
///
/// It needs no privileges or kernel support. It copies all traffic, and endpoints see this
/// machine's address instead of the client's. It serves node ports and the service addresses that
/// are local to this machine, and skips all other frontends.
///
/// # Guarantees
/// New connections go to the endpoints round-robin, or by session affinity if the service has it.
/// An unreachable endpoint is skipped. A TCP connection is unaffected by changes and lasts until
/// one side closes it. A UDP flow lasts until its endpoint is removed or it is idle for two
/// minutes. A port without endpoints is closed, so that clients are refused immediately.
///
/// The node and its [pods](Self::set_node_ranges) get a service's
/// [internal endpoints](Service::internal_endpoints). If only those exist, other clients are reset.
///
/// The proxy never connects to one of its own listeners. If an endpoint has the address and port of
/// its frontend, the port is left to that endpoint. Source ranges are enforced.
///
/// A load balancer frontend on a node's address yields to the machine's other programs. If its port
/// cannot be opened, that is logged and tried again by `verify`. Without local ranges, pods are
/// taken to share the machine's ports, and a port that an endpoint also has is left free for them.
/// The ports on [secondary](NodeAddresses::is_secondary) addresses yield in the same way.
///
/// # Bounds
/// - 32,768 TCP connections, within seven eighths of the process's limit on open files. One
///   source address gets at most two thirds of them. Further connections are reset.
/// - A half-closed connection ends after 30 seconds of silence if the endpoint has closed its
///   side, and after 10 minutes if the client has.
/// - 4,096 UDP flows per port, and in all under a third of the limit on open files. A further flow
///   evicts the idlest one of the source that has the most on that port.
#[derive(Debug)]
pub struct UserspaceProxy {
    env: Env,
    /// Serializes changes. New connections do not take this lock.
    inner: tokio::sync::Mutex<Inner>,
    budgets: Budgets,
    sockets: Arc<dyn EndpointSockets>,
}

#[derive(Debug, Default)]
struct Inner {
    addresses: NodeAddresses,
    local_ranges: Vec<IpNet>,
    /// Whether the endpoints are on another network than the listeners.
    has_other_network: bool,
    has_loopback_balancers: bool,
    /// The loopback ports of load balancers that were found in use. They are not tried again,
    /// because their program must get them back when it restarts.
    ceded: BTreeSet<(Protocol, SocketAddr)>,
    /// The ranges of this node's pods.
    pods: Vec<IpNet>,
    state: ServiceState,
    ports: BTreeMap<(Protocol, SocketAddr), Port>,
    /// The optional ports that could not be opened, which has been logged.
    blocked: BTreeSet<(Protocol, SocketAddr)>,
    /// The ports that the last sync could not open, except on secondary and unrouted addresses.
    failed: Vec<BlockedPort>,
}

impl Inner {
    /// Returns whether `address` is one on loopback that repeats the node's load balancers.
    fn is_loopback_alias(&self, address: IpAddr) -> bool {
        self.has_loopback_balancers
            && address.is_loopback()
            && !self.addresses.primary.contains(&address)
    }

    /// Returns whether a frontend of `kind` counts as served without its port at `address`.
    fn is_dispensable(&self, kind: FrontendKind, address: IpAddr) -> bool {
        self.addresses.is_secondary(address)
            || (kind == FrontendKind::LoadBalancer && self.is_loopback_alias(address))
    }

    /// Returns the clients that `externalTrafficPolicy: Local` spares: the node and its pods.
    fn internal_clients(&self) -> Arc<[IpNet]> {
        let addresses = &self.addresses;
        let own = addresses
            .primary
            .iter()
            .chain(&addresses.node_ports)
            .copied();
        let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let own = own.chain(loopback).map(IpNet::from);
        own.chain(self.pods.iter().copied()).collect()
    }
}

/// A listening port. Dropping it closes the listener but not the established TCP connections.
struct Port {
    balancer: Arc<Balancer>,
    task: Task<()>,
}

impl Port {
    fn open(
        env: &Env,
        protocol: Protocol,
        address: SocketAddr,
        balancer: Balancer,
        budgets: &Budgets,
    ) -> std::io::Result<Self> {
        let name = format!("{protocol:?} {address}");
        let balancer = Arc::new(balancer);
        let task = match protocol {
            Protocol::Tcp => {
                let listener = tcp::listen(address)?;
                let serve = tcp::serve(
                    env.clone(),
                    listener,
                    balancer.clone(),
                    budgets.connections.clone(),
                );
                env.spawn(name, serve)
            }
            Protocol::Udp => {
                let socket = udp::bind(address)?;
                let serve =
                    udp::serve(env.clone(), socket, balancer.clone(), budgets.flows.clone());
                env.spawn(name, serve)
            }
            Protocol::Sctp => return Err(std::io::ErrorKind::Unsupported.into()),
        };
        Ok(Self { balancer, task })
    }

    /// Waits until the socket is closed.
    async fn close(mut self) {
        self.task.abort();
        let _ = (&mut self.task).await;
    }
}

impl fmt::Debug for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.balancer)
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl UserspaceProxy {
    /// Creates a proxy that serves node ports on the local `addresses`. Include loopback to make
    /// them reachable there too.
    pub fn new(env: &Env, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        Self {
            env: env.clone(),
            inner: tokio::sync::Mutex::new(Inner {
                addresses: NodeAddresses::new(addresses),
                ..Inner::default()
            }),
            budgets: Budgets::of_process(),
            sockets: Arc::new(LocalSockets),
        }
    }

    /// Reaches the endpoints through `sockets`, which lead to a network where pods have addresses
    /// of their own. The proxy still listens on this one.
    pub fn with_endpoint_sockets(mut self, sockets: Arc<dyn EndpointSockets>) -> Self {
        self.sockets = sockets;
        self.inner.get_mut().has_other_network = true;
        self
    }

    /// Also serves the service addresses in `ranges`, by listening on them.
    ///
    /// The ranges must be local to the machine, as after `ip route add local RANGE dev lo`. A
    /// program that listens on the wildcard address makes its port unavailable to these services.
    pub fn with_local_ranges(mut self, ranges: impl IntoIterator<Item = IpNet>) -> Self {
        self.inner.get_mut().local_ranges = ranges.into_iter().collect();
        self
    }

    /// Sets whether a load balancer on a primary address also answers on the loopback addresses
    /// that have node ports. A port that is taken there is left to its program for as long as a
    /// load balancer has it, and does not count as blocked. Default `false`.
    #[doc(hidden)]
    pub fn with_loopback_balancers(mut self, enabled: bool) -> Self {
        self.inner.get_mut().has_loopback_balancers = enabled;
        self
    }

    /// Sets the ranges of this node's pods and, unless `ranges` has none, replaces the
    /// [local ranges](Self::with_local_ranges) with its service ranges.
    ///
    /// # Errors
    /// Those of [`resync`](ServiceDataplane::resync). The ranges are kept.
    pub async fn set_node_ranges(&self, ranges: &NodeRanges) -> Result<()> {
        let mut inner = self.inner.lock().await;
        let services = Some(&ranges.services).filter(|services| !services.is_empty());
        let services = services.unwrap_or(&inner.local_ranges).clone();
        if inner.pods == ranges.pods && inner.local_ranges == services {
            return Ok(());
        }

        inner.pods.clone_from(&ranges.pods);
        inner.local_ranges = services;
        self.sync_ports(&mut inner, "set the ranges of").await
    }

    /// Returns the addresses that a frontend listens on.
    fn listeners(inner: &Inner, frontend: &Frontend, kind: FrontendKind) -> Vec<SocketAddr> {
        let node = &inner.addresses;
        let in_range = |address: &IpAddr| inner.local_ranges.iter().any(|r| r.contains(address));
        let of_family = |address: &IpAddr| {
            let family = frontend.family;
            family.is_none_or(|family| family == IpFamily::of(*address))
        };
        let is_unclaimed = |address: &IpAddr| {
            let other = Frontend::address(*address, frontend.protocol, frontend.port);
            !inner.state.services.contains_key(&other)
        };

        let addresses: Vec<IpAddr> = match frontend.address {
            Some(address) if kind == FrontendKind::LoadBalancer && node.contains(address) => {
                let loopback = node.node_ports.iter().copied().filter(|other| {
                    node.primary.contains(&address)
                        && other.is_ipv4() == address.is_ipv4()
                        && inner.is_loopback_alias(*other)
                });
                let aliases = node.aliases(address).chain(loopback).filter(is_unclaimed);
                aliases.chain([address]).collect()
            }
            Some(address) if node.contains(address) || in_range(&address) => vec![address],
            Some(_) => vec![],
            None => node.node_ports.iter().copied().filter(of_family).collect(),
        };
        let with_port = |address| SocketAddr::new(address, frontend.port);
        addresses.into_iter().map(with_port).collect()
    }

    /// Returns the sockets that the state needs, each with the endpoints that it may connect to.
    fn wanted(inner: &Inner) -> BTreeMap<(Protocol, SocketAddr), Service> {
        let mut wanted = BTreeMap::new();
        for (frontend, service) in &inner.state.services {
            let listeners = Self::listeners(inner, frontend, service.kind);
            // Forwarding to the other endpoints instead could loop between two nodes' proxies.
            let mut endpoints = service.endpoints.iter();
            let self_served = endpoints.any(|e| listeners.contains(&dialed(e.address)));
            let left_to_pods = service.kind == FrontendKind::LoadBalancer
                && inner.local_ranges.is_empty()
                && !inner.has_other_network
                && (service.serving_endpoints()).any(|e| e.address.port() == frontend.port);
            if !self_served && !left_to_pods && has_endpoints(service) {
                let entry = |address| ((frontend.protocol, address), service.clone());
                wanted.extend(listeners.into_iter().map(entry));
            }
        }
        let own: BTreeSet<_> = wanted.keys().copied().collect();
        wanted.retain(|(protocol, _), service| {
            let is_elsewhere = |e: &Endpoint| !own.contains(&(*protocol, dialed(e.address)));
            service.endpoints.retain(is_elsewhere);
            if let Some(internal) = &mut service.internal_endpoints {
                internal.retain(is_elsewhere);
            }
            has_endpoints(service)
        });
        wanted
    }

    /// Opens and closes ports to match `inner.state`, and reports those that cannot be opened.
    async fn sync_ports(&self, inner: &mut Inner, op: &'static str) -> Result<()> {
        inner.ceded.retain(|(protocol, socket)| {
            inner.state.services.iter().any(|(frontend, service)| {
                service.kind == FrontendKind::LoadBalancer
                    && (frontend.protocol, frontend.port) == (*protocol, socket.port())
            })
        });
        let mut wanted = Self::wanted(inner);
        wanted.retain(|socket, _| !inner.ceded.contains(socket));

        let internal_clients = inner.internal_clients();
        let closing = inner
            .ports
            .extract_if(.., |socket, _| !wanted.contains_key(socket));
        for (_, port) in closing.collect::<Vec<_>>() {
            port.close().await;
        }
        let mut failures = vec![];
        let logged = std::mem::take(&mut inner.blocked);
        inner.failed.clear();
        for ((protocol, address), service) in wanted {
            if let Some(port) = inner.ports.get(&(protocol, address)) {
                port.balancer.set(&service, &internal_clients);
                continue;
            }
            let balancer =
                Balancer::new(&self.env, &service, &internal_clients, self.sockets.clone());
            let is_optional = service.kind == FrontendKind::LoadBalancer
                || inner.addresses.is_secondary(address.ip());
            let opened = Port::open(&self.env, protocol, address, balancer, &self.budgets);
            if let Err(error) = &opened
                && !inner.is_dispensable(service.kind, address.ip())
                && !is_unrouted(inner, address, error)
            {
                let port = BlockedPort::new(&service.name, protocol, address, error.kind());
                inner.failed.push(port);
            }

            match opened {
                Ok(port) => {
                    inner.ports.insert((protocol, address), port);
                }
                Err(e)
                    if e.kind() == std::io::ErrorKind::AddrInUse
                        && service.kind == FrontendKind::LoadBalancer
                        && inner.is_loopback_alias(address.ip()) =>
                {
                    let name = &service.name;
                    tracing::warn!("the Service {name} leaves {address} to another program");
                    inner.ceded.insert((protocol, address));
                }
                // The route that makes a further range local can come later, or be refused.
                Err(e) if is_optional || is_unrouted(inner, address, &e) => {
                    if !logged.contains(&(protocol, address)) {
                        let name = &service.name;
                        tracing::warn!("cannot serve the Service {name} at {address}: {e}");
                    }
                    inner.blocked.insert((protocol, address));
                }
                Err(e) => failures.push((format!("{} at {address}", service.name), e)),
            }
        }
        match failures.len() {
            0 => Ok(()),
            1 => {
                let (subject, error) = failures.remove(0);
                Err(Error::io(op, subject, error))
            }
            n => {
                let (subject, error) = failures.remove(0);
                let text = format!("cannot open {n} ports, the first being {subject}: {error}");
                Err(Error::new(ErrorKind::Failed(text), op, "services"))
            }
        }
    }
}

fn has_endpoints(service: &Service) -> bool {
    let mut internal = service.internal_endpoints.iter().flatten();
    !service.endpoints.is_empty() || internal.next().is_some()
}

/// Returns whether a port failed to open because its service range is not local to the machine.
fn is_unrouted(inner: &Inner, address: SocketAddr, error: &std::io::Error) -> bool {
    let mut ranges = inner.local_ranges.iter();
    error.kind() == std::io::ErrorKind::AddrNotAvailable
        && ranges.any(|range| range.contains(&address.ip()))
}

/// Returns the address that a connection to `endpoint` arrives at.
fn dialed(endpoint: SocketAddr) -> SocketAddr {
    let address = match endpoint.ip().to_canonical() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        address => address,
    };
    SocketAddr::new(address, endpoint.port())
}

#[async_trait]
impl ServiceDataplane for UserspaceProxy {
    async fn apply(&self, delta: &ServiceDelta) -> Result<()> {
        let mut inner = self.inner.lock().await;
        let applied = inner.state.apply(delta);
        applied.map_err(|kind| Error::new(kind, "apply", "services"))?;
        self.sync_ports(&mut inner, "apply").await
    }

    async fn resync(&self, full: &ServiceState) -> Result<()> {
        let mut inner = self.inner.lock().await;
        inner.state = full.clone();
        self.sync_ports(&mut inner, "resync").await
    }

    fn isolates_failures(&self) -> bool {
        true
    }

    async fn blocked_ports(&self) -> Vec<BlockedPort> {
        blocked::ports(&*self.inner.lock().await)
    }

    async fn set_node_addresses(&self, addresses: &NodeAddresses) -> Result<()> {
        self.inner.lock().await.addresses = addresses.clone();
        Ok(())
    }

    /// Only opens the ports that were blocked: no other process can remove the listeners.
    async fn verify(&self) -> Result<()> {
        let mut inner = self.inner.lock().await;
        if inner.blocked.is_empty() {
            Ok(())
        } else {
            self.sync_ports(&mut inner, "verify").await
        }
    }
}

#[cfg(test)]
mod tests;
