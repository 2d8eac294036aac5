use crate::{Error, ErrorKind, Protocol, Result};
use async_trait::async_trait;
use ipnet::IpNet;
use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// Leads connections to services on to their endpoints.
///
/// # Expected flow
/// [`resync`](Self::resync) once with everything, then [`apply`](Self::apply) for each change; after any error, `resync` again.
/// Every few seconds, [`verify`](Self::verify) finds out whether something else has changed the rules.
///
/// # Guarantees asked of an implementation
/// New connections spread over the endpoints. Connections that exist go on until their own endpoint goes, whatever else changes. A change is seen
/// whole by new connections, or not at all.
#[async_trait]
pub trait ServiceDataplane: fmt::Debug + Send + Sync + 'static {
    /// Goes from one generation to the next.
    ///
    /// # Errors
    /// [`ErrorKind::Gap`] when it is not at [`ServiceDelta::from`]; nothing is changed then.
    async fn apply(&self, delta: &ServiceDelta) -> Result<()>;

    /// Makes everything as `full` says, from whatever state.
    ///
    /// # Errors
    /// When something cannot be had, such as a port that another program has. The rest is in place all the same.
    async fn resync(&self, full: &ServiceState) -> Result<()>;

    /// Checks that the last state is still in force. It must be cheap when nothing was lost.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`], the default, if the dataplane cannot tell; the caller then
    /// resyncs on a slow timer. Any other error asks for a resync now.
    async fn verify(&self) -> Result<()> {
        let kind = ErrorKind::Unsupported("this dataplane cannot read its state back".into());
        Err(Error::new(kind, "verify", "services"))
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

/// An IP address family.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IpFamily {
    /// IPv4
    V4,
    /// IPv6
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

/// Where clients connect to.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct Frontend {
    /// A service's own address, or `None` for a port on the addresses of the node itself.
    pub address: Option<IpAddr>,
    /// TCP, UDP or SCTP.
    pub protocol: Protocol,
    /// From 1.
    pub port: u16,
    /// Limits a node port to the node's addresses of one family. On those addresses it takes
    /// precedence over the same node port without a family.
    pub family: Option<IpFamily>,
}

impl Frontend {
    /// A port on an address that belongs to the service.
    pub fn address(address: IpAddr, protocol: Protocol, port: u16) -> Self {
        Self {
            address: Some(address),
            protocol,
            port,
            family: None,
        }
    }

    /// A port on every address of the node.
    pub fn node_port(protocol: Protocol, port: u16) -> Self {
        Self {
            address: None,
            protocol,
            port,
            family: None,
        }
    }

    /// A port on the node's addresses of one family.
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

/// The role of a frontend, which decides about masquerading. Where two services claim one
/// frontend, the kind that sorts first wins.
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

/// Where a frontend leads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Service {
    /// For people: `default/web:http`.
    pub name: String,
    /// Those that may take new connections, in order. None: connections are refused.
    pub endpoints: Vec<Endpoint>,
    /// Keeps a client, told by its address, at one endpoint until it was silent for so long.
    pub affinity: Option<Duration>,
    /// The endpoint must see the client's own address. Those that cannot do that ignore it.
    pub keep_client_address: bool,
    /// The role of the frontend.
    pub kind: FrontendKind,
    /// The endpoints for pods and the node itself, where they differ from those for clients
    /// outside the cluster (`externalTrafficPolicy: Local`).
    pub internal_endpoints: Option<Vec<Endpoint>>,
    /// Endpoints that take no new connections here but still serve: their UDP flows are kept.
    pub draining_endpoints: Vec<Endpoint>,
    /// Without endpoints, drop packets instead of rejecting them: another node has endpoints.
    pub drop_when_empty: bool,
    /// The only clients that may connect. `None` admits all, an empty list none.
    pub source_ranges: Option<Vec<IpNet>>,
}

impl Service {
    /// A service with these endpoints.
    pub fn new(name: impl Into<String>, endpoints: impl IntoIterator<Item = SocketAddr>) -> Self {
        Self {
            name: name.into(),
            endpoints: endpoints.into_iter().map(Endpoint::new).collect(),
            ..Self::default()
        }
    }

    /// Keeps clients at their endpoint.
    pub fn with_affinity(mut self, silent_for: Duration) -> Self {
        self.affinity = Some(silent_for);
        self
    }

    /// The endpoint must see the client's own address.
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

    /// Iterates over every endpoint that an existing flow may keep. One may come up twice.
    pub fn serving_endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        let internal = self.internal_endpoints.iter().flatten();
        let all = self.endpoints.iter().chain(internal);
        all.chain(&self.draining_endpoints)
    }
}

/// One that serves.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Endpoint {
    /// Where it listens.
    pub address: SocketAddr,
    /// Whether it is on this node. A local endpoint can reach itself through its service.
    pub local: bool,
    /// Whether it is shutting down.
    pub terminating: bool,
}

impl Endpoint {
    /// One that listens there.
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
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceState {
    /// Grows with each change; means something only to whoever feeds the dataplane.
    pub generation: u64,
    /// By frontend.
    pub services: BTreeMap<Frontend, Service>,
}

impl ServiceState {
    /// These services, at that generation.
    pub fn new(generation: u64, services: impl IntoIterator<Item = (Frontend, Service)>) -> Self {
        Self {
            generation,
            services: services.into_iter().collect(),
        }
    }

    /// What leads from this state to `next`.
    pub fn delta(&self, next: &Self) -> ServiceDelta {
        let changed = next
            .services
            .iter()
            .filter(|(f, s)| self.services.get(f) != Some(s));
        let gone = self
            .services
            .keys()
            .filter(|f| !next.services.contains_key(f));
        ServiceDelta {
            from: self.generation,
            to: next.generation,
            set: changed
                .map(|(f, s)| (*f, Some(s.clone())))
                .chain(gone.map(|f| (*f, None)))
                .collect(),
        }
    }

    /// Takes a change over.
    ///
    /// # Errors
    /// [`ErrorKind::Gap`] when the change does not begin here; nothing is changed then.
    pub fn apply(&mut self, delta: &ServiceDelta) -> std::result::Result<(), ErrorKind> {
        follows(self.generation, delta.from)?;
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

pub(crate) fn follows(have: u64, from: u64) -> std::result::Result<(), ErrorKind> {
    if have == from {
        Ok(())
    } else {
        Err(ErrorKind::Gap { have, from })
    }
}

/// What changed from one generation to another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceDelta {
    /// The generation it follows on.
    pub from: u64,
    /// The generation it leads to.
    pub to: u64,
    /// `None`: gone.
    pub set: BTreeMap<Frontend, Option<Service>>,
}

impl ServiceDelta {
    /// A change.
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
