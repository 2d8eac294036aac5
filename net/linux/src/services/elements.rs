//! Translates services into the elements of the table's sets. No I/O.
//!
//! Keys and values are in the kernel's register layout: each field in network order, padded to
//! four bytes.
//!
//! A list of `n` endpoints takes the slots from `100000 * class`. The class is `n` up to 8, and
//! otherwise the next power of two. The chain `pick` tries a random slot of each class until one
//! exists, so that no rule depends on `n`. Up to 8 endpoints get equal shares, and in a longer list
//! each share is within 3% of equal.

use crate::nfnetlink;
use ipnet::IpNet;
use luthier_net::{Endpoint, Frontend, FrontendKind, IpFamily, Protocol, Service, ServiceState};
use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

pub(super) const FAMILIES: [IpFamily; 2] = [IpFamily::V4, IpFamily::V6];
pub(super) const MAX_ENDPOINTS: usize = 16_384;
/// Up to this many endpoints, a list's size class is its length; above, a power of two.
pub(super) const MAX_EXACT_CLASS: usize = 8;
const MAX_AFFINITY_SECONDS: u64 = 86_400;
const PROTOCOL_NUMBERS: [(Protocol, u8); 3] = [
    (Protocol::Tcp, 6),
    (Protocol::Udp, 17),
    (Protocol::Sctp, 132),
];

/// A set or map of the table. Each exists once for each family.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Set {
    Frontends,
    /// Frontends that reject connections.
    Refused,
    /// Frontends that masquerade every client.
    External,
    /// Frontends that send clients outside the cluster to `LocalEndpoints`.
    LocalPolicy,
    /// Frontends that admit only `AllowedSources`.
    Restricted,
    AllowedSources,
    Endpoints,
    LocalEndpoints,
    ClusterIps,
    /// The address of each local endpoint, twice: nftables cannot compare two fields.
    Hairpin,
    PodRanges,
    /// The pod ranges that are known to be this node's.
    OwnPods,
    /// The pod ranges that are known to be other nodes'.
    RemotePods,
    ServiceRanges,
    AffinityTimeouts,
    /// Written by the packet path: the endpoint of each frontend and client.
    Affinity,
    /// The checksum of the rules, in the IPv4 set.
    Stamp,
}

impl Set {
    /// Every set whose elements follow from the state.
    pub(super) const DERIVED: [Self; 16] = [
        Self::Frontends,
        Self::Refused,
        Self::External,
        Self::LocalPolicy,
        Self::Restricted,
        Self::AllowedSources,
        Self::Endpoints,
        Self::LocalEndpoints,
        Self::ClusterIps,
        Self::Hairpin,
        Self::PodRanges,
        Self::OwnPods,
        Self::RemotePods,
        Self::ServiceRanges,
        Self::AffinityTimeouts,
        Self::Stamp,
    ];

    pub(super) fn name(self, family: IpFamily) -> String {
        let name = match self {
            Self::Frontends => "frontends",
            Self::Refused => "refused",
            Self::External => "external",
            Self::LocalPolicy => "local-policy",
            Self::Restricted => "restricted",
            Self::AllowedSources => "allowed-sources",
            Self::Endpoints => "endpoints",
            Self::LocalEndpoints => "local-endpoints",
            Self::ClusterIps => "cluster-ips",
            Self::Hairpin => "hairpin",
            Self::PodRanges => "pod-ranges",
            Self::OwnPods => "own-pods",
            Self::RemotePods => "remote-pods",
            Self::ServiceRanges => "service-ranges",
            Self::AffinityTimeouts => "affinity-timeouts",
            Self::Affinity => "affinity",
            Self::Stamp => "stamp",
        };
        format!("{name}{}", version(family))
    }

    /// Returns whether several frontends can need the same element.
    pub(super) fn is_shared(self) -> bool {
        matches!(self, Self::ClusterIps | Self::Hairpin)
    }
}

pub(super) fn version(family: IpFamily) -> u8 {
    match family {
        IpFamily::V4 => 4,
        IpFamily::V6 => 6,
    }
}

/// An element of a set or map.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Element {
    pub(super) set: Set,
    pub(super) family: IpFamily,
    pub(super) key: Vec<u8>,
    pub(super) value: Value,
}

/// The part of an element beside its key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Value {
    None,
    Data(Vec<u8>),
    /// A jump to this chain.
    Jump(String),
    /// The last key of a range in a set with several fields.
    KeyEnd(Vec<u8>),
    /// The key is the first one after a range in a set with one field.
    IntervalEnd,
}

/// A frontend as packets address it. A node port has one for each address of the node.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub(super) protocol: Protocol,
    pub(super) address: SocketAddr,
}

impl Target {
    pub(super) fn family(self) -> IpFamily {
        IpFamily::of(self.address.ip())
    }

    fn key(self) -> Option<Vec<u8>> {
        let (_, number) = PROTOCOL_NUMBERS.iter().find(|(p, _)| *p == self.protocol)?;
        let mut key = octets(self.address.ip());
        key.extend([*number, 0, 0, 0]);
        key.extend(port_field(self.address.port()));
        Some(key)
    }

    /// Decodes the start of `key`, and returns the rest too.
    pub(super) fn decode(family: IpFamily, key: &[u8]) -> Option<(Self, &[u8])> {
        let (address, rest) = key.split_at_checked(address_bytes(family))?;
        let ([number, _, _, _, high, low, _, _], rest) = rest.split_first_chunk()?;
        let (protocol, _) = *PROTOCOL_NUMBERS.iter().find(|(_, n)| n == number)?;
        let port = u16::from_be_bytes([*high, *low]);
        let address = SocketAddr::new(nfnetlink::address(address)?, port);
        Some((Self { protocol, address }, rest))
    }
}

/// The node's addresses, as far as the table can serve them.
#[derive(Clone, Debug)]
pub(super) struct NodeAddresses(luthier_net::NodeAddresses);

impl NodeAddresses {
    pub(super) fn new(mut addresses: luthier_net::NodeAddresses) -> Self {
        if addresses.node_ports.iter().any(IpAddr::is_loopback) {
            addresses.node_ports.insert(Ipv4Addr::LOCALHOST.into());
        }
        // IPv6 has no route_localnet, so nothing can be forwarded from ::1.
        let is_servable = |address: &IpAddr| {
            !address.is_unspecified() && (address.is_ipv4() || !address.is_loopback())
        };
        addresses.primary.retain(is_servable);
        addresses.node_ports.retain(is_servable);
        Self(addresses)
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(address) || address == Ipv4Addr::LOCALHOST
    }

    /// Iterates over the primary addresses of `family` that are not loopback.
    pub(super) fn routable(&self, family: IpFamily) -> impl Iterator<Item = IpAddr> {
        let all = self.0.primary.iter().copied();
        all.filter(move |address| IpFamily::of(*address) == family && !address.is_loopback())
    }

    /// Returns the targets that `frontend` may claim.
    pub(super) fn targets(&self, frontend: &Frontend) -> impl Iterator<Item = Target> {
        let node_ports = self.0.node_ports.iter().copied().filter(|address| {
            let family = IpFamily::of(*address);
            frontend.address.is_none() && frontend.family.is_none_or(|wanted| wanted == family)
        });
        let aliases = frontend.address.into_iter().flat_map(|a| self.0.aliases(a));
        let all = node_ports.chain(aliases).chain(frontend.address);
        all.map(|address| Target {
            protocol: frontend.protocol,
            address: SocketAddr::new(address, frontend.port),
        })
    }

    /// Returns the service that has `target`: by address, or else as the alias of a load balancer,
    /// or else by node port.
    pub(super) fn resolve<'a>(
        &'a self,
        state: &'a ServiceState,
        target: Target,
    ) -> Option<Route<'a>> {
        let (ip, protocol, port) = (target.address.ip(), target.protocol, target.address.port());
        let route = |service, kind| Route {
            node: self,
            target,
            service,
            kind,
        };
        let at = |address| {
            state
                .services
                .get(&Frontend::address(address, protocol, port))
        };
        if let Some(service) = at(ip) {
            return Some(route(service, service.kind));
        }

        let primary = self.0.primary.iter().copied();
        let mut aliased = primary
            .filter(|primary| IpFamily::of(*primary) == target.family() && self.0.is_secondary(ip))
            .filter_map(at);
        if let Some(service) = aliased.find(|service| service.kind == FrontendKind::LoadBalancer) {
            return Some(route(service, service.kind));
        }

        let node_ports = [
            Frontend::node_port_of(target.family(), protocol, port),
            Frontend::node_port(protocol, port),
        ];
        let service = node_ports.iter().find_map(|f| state.services.get(f));
        let service = service.filter(|_| self.0.node_ports.contains(&ip))?;
        Some(route(service, FrontendKind::NodePort))
    }

    /// On a node with an address of its own, a loopback endpoint is another machine's, or a way
    /// for pods to reach what listens on the node's loopback.
    fn can_reach(&self, endpoint: IpAddr) -> bool {
        if endpoint.is_loopback() {
            endpoint.is_ipv4() && self.0.primary.iter().all(IpAddr::is_loopback)
        } else {
            !endpoint.is_unspecified()
        }
    }
}

/// A target with the service that has it.
#[derive(Copy, Clone, Debug)]
pub(super) struct Route<'a> {
    node: &'a NodeAddresses,
    target: Target,
    pub(super) service: &'a Service,
    kind: FrontendKind,
}

impl<'a> Route<'a> {
    fn has_local_policy(self) -> bool {
        self.kind != FrontendKind::ClusterIp && self.service.keep_client_address
    }

    /// Iterates over the endpoints for new connections from inside the cluster, or from outside.
    pub(super) fn endpoints(self, inside: bool) -> impl Iterator<Item = &'a Endpoint> + Clone {
        let internal = self.service.internal_endpoints.as_ref();
        let internal = internal.filter(|_| inside && self.has_local_policy());
        let usable = move |endpoint: &&Endpoint| {
            let ip = endpoint.address.ip();
            IpFamily::of(ip) == self.target.family() && self.node.can_reach(ip)
        };
        let all = internal.unwrap_or(&self.service.endpoints).iter();
        all.filter(usable).take(MAX_ENDPOINTS)
    }

    pub(super) fn affinity_seconds(self) -> Option<u64> {
        let seconds = self.service.affinity.as_ref().map(Duration::as_secs);
        seconds.map(|seconds| seconds.clamp(1, MAX_AFFINITY_SECONDS))
    }

    /// Returns the elements that this route needs, sorted and without duplicates.
    pub(super) fn elements(self) -> Vec<Element> {
        let Some(key) = self.target.key() else {
            return vec![];
        };
        let (family, ip) = (self.target.family(), self.target.address.ip());
        let mut all = vec![];
        let mut add = |set, key, value| {
            all.push(Element {
                set,
                family,
                key,
                value,
            });
        };
        let external = self.kind != FrontendKind::ClusterIp;
        let mut any_endpoint = self.endpoints(true).chain(self.endpoints(false));
        let refused = any_endpoint.next().is_none() && !self.service.drop_when_empty;
        for (set, is_member) in [
            (Set::Frontends, true),
            (Set::Refused, refused),
            (Set::External, external && !self.has_local_policy()),
            (Set::LocalPolicy, self.has_local_policy()),
            (Set::Restricted, self.service.source_ranges.is_some()),
        ] {
            if is_member {
                add(set, key.clone(), Value::None);
            }
        }
        // The other ports of the node's own address are not the service's to close.
        if !external && !self.node.contains(ip) && !ip.is_loopback() {
            add(Set::ClusterIps, octets(ip), Value::None);
        }
        let local = self.has_local_policy();
        let local = local.then_some((Set::LocalEndpoints, false));
        for (set, inside) in [(Set::Endpoints, true)].into_iter().chain(local) {
            let endpoints = self.endpoints(inside);
            let first = first_slot(size_class(endpoints.clone().count()));
            for (slot, endpoint) in (first..).zip(endpoints) {
                let key = [&key[..], &slot.to_ne_bytes()].concat();
                add(set, key, Value::Data(endpoint_data(endpoint.address)));
                if endpoint.local {
                    let twice = octets(endpoint.address.ip()).repeat(2);
                    add(Set::Hairpin, twice, Value::None);
                }
            }
        }
        for range in self.allowed_sources() {
            let [first, last] = [range.network(), range.broadcast()]
                .map(|address| [&key[..], &octets(address)].concat());
            add(Set::AllowedSources, first, Value::KeyEnd(last));
        }
        if let Some(seconds) = self.affinity_seconds() {
            let chain = affinity_chain(family, seconds);
            add(Set::AffinityTimeouts, key, Value::Jump(chain));
        }
        all.sort_unstable();
        all.dedup();
        all
    }

    /// The kernel rejects ranges that overlap.
    fn allowed_sources(self) -> Vec<IpNet> {
        let family = self.target.family();
        let ranges = self.service.source_ranges.iter().flatten().copied();
        let mut ranges = Vec::from_iter(ranges.filter(|r| IpFamily::of(r.addr()) == family));
        // A node that has the frontend's address on an interface connects from that address.
        let mut node = self.node.routable(family);
        if !ranges.is_empty() && node.any(|address| self.service.admits(address)) {
            ranges.push(self.target.address.ip().into());
        }
        IpNet::aggregate(&ranges)
    }
}

/// Returns the elements of an interval set that holds `ranges`, which must not overlap.
pub(super) fn range_elements(set: Set, ranges: &[IpNet]) -> Vec<Element> {
    let mut all = vec![];
    for range in ranges {
        let element = |key, value| Element {
            set,
            family: IpFamily::of(range.addr()),
            key,
            value,
        };
        all.push(element(octets(range.network()), Value::None));
        let after = match range.broadcast() {
            IpAddr::V4(a) => a.to_bits().checked_add(1).map(|n| n.to_be_bytes().to_vec()),
            IpAddr::V6(a) => a.to_bits().checked_add(1).map(|n| n.to_be_bytes().to_vec()),
        };
        all.extend(after.map(|key| element(key, Value::IntervalEnd)));
    }
    all
}

fn size_class(endpoints: usize) -> usize {
    match endpoints {
        0..=MAX_EXACT_CLASS => endpoints,
        _ => endpoints.next_power_of_two(),
    }
}

/// Returns the slot of the first endpoint of a list. The slots of different size classes do not
/// overlap, so that only the rules of the list's own class find anything.
pub(super) fn first_slot(class: usize) -> u32 {
    class as u32 * 100_000
}

pub(super) const AFFINITY_CHAIN_PREFIX: &str = "remember";

/// Returns the name of the chain that remembers a client's endpoint for `seconds`.
pub(super) fn affinity_chain(family: IpFamily, seconds: u64) -> String {
    format!("{AFFINITY_CHAIN_PREFIX}{}-{seconds}s", version(family))
}

pub(super) fn endpoint_data(endpoint: SocketAddr) -> Vec<u8> {
    [&octets(endpoint.ip())[..], &port_field(endpoint.port())].concat()
}

pub(super) fn address_bytes(family: IpFamily) -> usize {
    match family {
        IpFamily::V4 => 4,
        IpFamily::V6 => 16,
    }
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

fn port_field(port: u16) -> [u8; 4] {
    let [high, low] = port.to_be_bytes();
    [high, low, 0, 0]
}
