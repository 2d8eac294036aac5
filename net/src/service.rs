use crate::{Error, ErrorKind, NodeAddresses, Protocol, Result};
use async_trait::async_trait;
use ipnet::IpNet;
use std::{
    collections::BTreeMap,
    fmt, io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// A load balancer that forwards service connections to endpoints, like a kube-proxy backend.
///
/// # Expected flow
/// Call [`resync`](Self::resync) once with the full state, then [`apply`](Self::apply) for each
/// change. After any error, call `resync` again. Call [`verify`](Self::verify) every few seconds to
/// detect rules that another program changed.
///
/// # Requirements
/// New connections are spread over the endpoints. An established connection is unaffected by any
/// change but the removal of its own endpoint. New connections see each change atomically.
///
/// # Examples
///
/// ```
/// use luthier_net::*;
///
/// # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
/// let frontend = Frontend::node_port(Protocol::Tcp, 30080);
/// let endpoint = "10.42.0.2:80".parse().unwrap();
/// let client = [192, 0, 2, 9].into();
/// let dataplane = MemoryServices::default();
///
/// let state = ServiceState::new(1, [(frontend, Service::new("default/web", [endpoint]))]);
/// dataplane.resync(&state).await.unwrap();
/// assert_eq!(dataplane.connect(client, &frontend), Some(endpoint));
///
/// dataplane.apply(&ServiceDelta::new(1, 2, [(frontend, None)])).await.unwrap();
/// assert_eq!(dataplane.connect(client, &frontend), None);
/// # });
/// ```
#[async_trait]
pub trait ServiceDataplane: fmt::Debug + Send + Sync + 'static {
    /// Applies a delta, advancing to its generation.
    ///
    /// # Errors
    /// [`ErrorKind::Gap`] if the current generation is not [`ServiceDelta::from`]. Nothing is
    /// changed in that case.
    async fn apply(&self, delta: &ServiceDelta) -> Result<()>;

    /// Replaces the current state with `full`.
    ///
    /// # Errors
    /// If part of the state cannot be installed, such as a port that another program uses. The rest
    /// is still installed.
    async fn resync(&self, full: &ServiceState) -> Result<()>;

    /// Checks that the last state is still in force. It must be cheap when nothing was lost.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`], the default, if the dataplane cannot read its state back; the
    /// caller then resyncs on a slow timer. Any other error requests an immediate resync.
    async fn verify(&self) -> Result<()> {
        let kind = ErrorKind::Unsupported("this dataplane cannot read its state back".into());
        Err(Error::new(kind, "verify", "services"))
    }

    /// Returns whether a sync that fails has still installed every frontend that it could, as when
    /// each has a socket of its own. Such a failure does not make the node unhealthy.
    ///
    /// The default is `false`.
    fn isolates_failures(&self) -> bool {
        false
    }

    /// Returns the ports that the current state needs and that cannot be opened, for a dataplane
    /// that [isolates failures](Self::isolates_failures). A node polls it to warn their owners.
    ///
    /// The default is none.
    async fn blocked_ports(&self) -> Vec<BlockedPort> {
        Vec::new()
    }

    /// Replaces the node's addresses. Call [`resync`](Self::resync) next, which puts them in force.
    ///
    /// A load balancer frontend at a primary address is also served at its
    /// [`aliases`](NodeAddresses::aliases), unless another frontend has that address and port.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`], the default, if the dataplane's addresses are fixed.
    async fn set_node_addresses(&self, addresses: &NodeAddresses) -> Result<()> {
        let _ = addresses;
        let kind = ErrorKind::Unsupported("this dataplane's addresses are fixed".into());
        Err(Error::new(kind, "set", "the addresses of node ports"))
    }

    /// Removes everything that this dataplane, or an earlier run of it, has set up.
    ///
    /// The default resyncs to the empty state.
    ///
    /// # Errors
    /// If something could not be removed.
    async fn clear(&self) -> Result<()> {
        self.resync(&ServiceState::default()).await
    }
}

/// A port at which a [`ServiceDataplane`] cannot listen.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BlockedPort {
    /// The [name](Service::name) of the service that needs the port.
    pub service: String,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The local address and port.
    pub address: SocketAddr,
    /// The error of the attempt to open it.
    pub error: io::ErrorKind,
}

impl BlockedPort {
    /// Creates the record of a failed attempt.
    pub fn new(
        service: impl Into<String>,
        protocol: Protocol,
        address: SocketAddr,
        error: io::ErrorKind,
    ) -> Self {
        Self {
            service: service.into(),
            protocol,
            address,
            error,
        }
    }
}

/// An IP address family.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IpFamily {
    /// IP version 4.
    V4,
    /// IP version 6.
    V6,
}

impl IpFamily {
    /// Returns the family of `address`.
    pub fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }
}

/// The address, protocol and port at which clients reach a service.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct Frontend {
    /// The service address, or `None` for a node port.
    pub address: Option<IpAddr>,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The port number, at least 1.
    pub port: u16,
    /// Limits a node port to the node's addresses of one family. On those addresses it takes
    /// precedence over the same node port without a family.
    pub family: Option<IpFamily>,
}

impl Frontend {
    /// Creates a frontend on a service address.
    pub fn address(address: IpAddr, protocol: Protocol, port: u16) -> Self {
        Self {
            address: Some(address),
            protocol,
            port,
            family: None,
        }
    }

    /// Creates a node port on every address of the node.
    pub fn node_port(protocol: Protocol, port: u16) -> Self {
        Self {
            address: None,
            protocol,
            port,
            family: None,
        }
    }

    /// Creates a node port on the node's addresses of one IP family.
    pub fn node_port_of(family: IpFamily, protocol: Protocol, port: u16) -> Self {
        Self {
            family: Some(family),
            ..Self::node_port(protocol, port)
        }
    }
}

impl fmt::Display for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { protocol, port, .. } = self;
        match (self.address, self.family) {
            (Some(address), _) => write!(f, "{protocol:?} {}", SocketAddr::new(address, *port)),
            (None, None) => write!(f, "{protocol:?} node port {port}"),
            (None, Some(family)) => write!(f, "{protocol:?} node port {port} (IP{family:?})"),
        }
    }
}

/// The role of a frontend, which determines masquerading. If two services claim one frontend, the
/// kind that sorts first wins.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum FrontendKind {
    /// An address that belongs to the service alone: its other ports reject connections.
    #[default]
    ClusterIp,
    /// A port of the node. A frontend without an address is one, whatever kind it is given.
    NodePort,
    /// The ingress address of a load balancer.
    LoadBalancer,
    /// An address that the network routes to the node.
    ExternalIp,
}

/// The endpoints and load-balancing settings behind a [`Frontend`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Service {
    /// A name for logs and errors, such as `default/web:http`.
    pub name: String,
    /// The endpoints for new connections, in order. If there are none, connections are refused.
    pub endpoints: Vec<Endpoint>,
    /// The session affinity timeout. A client address keeps its endpoint until it has been idle for
    /// this long.
    pub affinity: Option<Duration>,
    /// Whether to preserve the client's source address. A dataplane that cannot do so ignores this.
    pub keep_client_address: bool,
    /// The role of the frontend.
    pub kind: FrontendKind,
    /// The endpoints for the node itself and its pods, where they differ from those for other
    /// clients (`externalTrafficPolicy: Local`).
    pub internal_endpoints: Option<Vec<Endpoint>>,
    /// Endpoints that take no new connections here but still serve: their UDP flows are kept.
    pub draining_endpoints: Vec<Endpoint>,
    /// Without endpoints, drop packets instead of rejecting them: another node has endpoints.
    pub drop_when_empty: bool,
    /// The only clients that may connect. `None` admits all, an empty list none.
    pub source_ranges: Option<Vec<IpNet>>,
}

impl Service {
    /// Creates a service with the given endpoints.
    pub fn new(name: impl Into<String>, endpoints: impl IntoIterator<Item = SocketAddr>) -> Self {
        Self {
            name: name.into(),
            endpoints: endpoints.into_iter().map(Endpoint::new).collect(),
            ..Self::default()
        }
    }

    /// Enables session affinity by client address, with the idle timeout `idle_timeout`.
    pub fn with_affinity(mut self, idle_timeout: Duration) -> Self {
        self.affinity = Some(idle_timeout);
        self
    }

    /// Preserves the client's source address.
    pub fn with_client_address(mut self) -> Self {
        self.keep_client_address = true;
        self
    }

    /// Sets the role of the frontend.
    pub fn with_kind(mut self, kind: FrontendKind) -> Self {
        self.kind = kind;
        self
    }

    /// Admits only clients in `ranges`.
    pub fn with_source_ranges(mut self, ranges: impl IntoIterator<Item = IpNet>) -> Self {
        self.source_ranges = Some(ranges.into_iter().collect());
        self
    }

    /// Returns whether [`source_ranges`](Self::source_ranges) admits `client`.
    pub fn admits(&self, client: IpAddr) -> bool {
        let ranges = self.source_ranges.as_ref();
        ranges.is_none_or(|ranges| ranges.iter().any(|range| range.contains(&client)))
    }

    /// Iterates over every endpoint that an existing flow may keep. The result may contain
    /// duplicates.
    pub fn serving_endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        let internal = self.internal_endpoints.iter().flatten();
        let all = self.endpoints.iter().chain(internal);
        all.chain(&self.draining_endpoints)
    }
}

/// A backend of a service.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Endpoint {
    /// The address and port that the endpoint listens on.
    pub address: SocketAddr,
    /// Whether it is on this node. A local endpoint can reach itself through its service.
    pub local: bool,
    /// Whether it is shutting down.
    pub terminating: bool,
}

impl Endpoint {
    /// Creates an endpoint that is neither local nor terminating.
    pub fn new(address: SocketAddr) -> Self {
        Self {
            address,
            local: false,
            terminating: false,
        }
    }

    /// Sets whether it is on this node.
    pub fn with_local(mut self, local: bool) -> Self {
        self.local = local;
        self
    }

    /// Sets whether it is shutting down.
    pub fn with_terminating(mut self, terminating: bool) -> Self {
        self.terminating = terminating;
        self
    }
}

/// All services at one generation.
///
/// # Examples
///
/// ```
/// use luthier_net::{Frontend, Protocol, Service, ServiceState};
///
/// let frontend = Frontend::address([10, 43, 0, 5].into(), Protocol::Tcp, 80);
/// let service = Service::new("default/web", ["10.42.0.2:8080".parse().unwrap()]);
/// let (mut state, next) = (ServiceState::default(), ServiceState::new(1, [(frontend, service)]));
///
/// let delta = state.delta(&next);
/// state.apply(&delta).unwrap();
/// assert_eq!(state, next);
/// assert!(state.apply(&delta).is_err()); // The delta starts at generation 0.
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceState {
    /// A counter that increases with each change. The caller chooses its values.
    pub generation: u64,
    /// The services, by frontend.
    pub services: BTreeMap<Frontend, Service>,
}

impl ServiceState {
    /// Creates the state of `services` at `generation`.
    pub fn new(generation: u64, services: impl IntoIterator<Item = (Frontend, Service)>) -> Self {
        Self {
            generation,
            services: services.into_iter().collect(),
        }
    }

    /// Returns the delta from this state to `next`.
    pub fn delta(&self, next: &Self) -> ServiceDelta {
        let changed = next
            .services
            .iter()
            .filter(|(f, s)| self.services.get(f) != Some(s));
        let removed = self
            .services
            .keys()
            .filter(|f| !next.services.contains_key(f));
        ServiceDelta {
            from: self.generation,
            to: next.generation,
            set: changed
                .map(|(f, s)| (*f, Some(s.clone())))
                .chain(removed.map(|f| (*f, None)))
                .collect(),
        }
    }

    /// Applies a delta.
    ///
    /// # Errors
    /// [`ErrorKind::Gap`] if the delta does not start at this generation. Nothing is changed in
    /// that case.
    pub fn apply(&mut self, delta: &ServiceDelta) -> std::result::Result<(), ErrorKind> {
        check_generation(self.generation, delta.from)?;
        for (frontend, service) in &delta.set {
            match service {
                Some(service) => self.services.insert(*frontend, service.clone()),
                None => self.services.remove(frontend),
            };
        }
        self.generation = delta.to;
        Ok(())
    }
}

pub(crate) fn check_generation(have: u64, from: u64) -> std::result::Result<(), ErrorKind> {
    if have == from {
        Ok(())
    } else {
        Err(ErrorKind::Gap { have, from })
    }
}

/// The difference between two generations of a [`ServiceState`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceDelta {
    /// The generation that the delta applies to.
    pub from: u64,
    /// The generation after the delta.
    pub to: u64,
    /// The changed frontends. `None` removes a frontend.
    pub set: BTreeMap<Frontend, Option<Service>>,
}

impl ServiceDelta {
    /// Creates a delta from generation `from` to generation `to`.
    pub fn new(
        from: u64,
        to: u64,
        set: impl IntoIterator<Item = (Frontend, Option<Service>)>,
    ) -> Self {
        Self {
            from,
            to,
            set: set.into_iter().collect(),
        }
    }
}
