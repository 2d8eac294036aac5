//! Decides which addresses an encrypted overlay carries to which node.
//!
//! Nodes report their own addresses, and those of two sites behind NAT can be equal. So an address
//! leads to a node only if no other has as good a claim to it.

#[cfg(test)]
mod tests;

use crate::{AddressPool, objects::annotated_route, occupied};
use futures::{Stream, stream};
use ipnet::IpNet;
use k8s_openapi::api::{core::v1::Node, discovery::v1::EndpointSlice};
use kube::ResourceExt;
use luthier_env::lock;
use luthier_kube::{Informers, Objects};
use luthier_net::NodeRoute;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::{Arc, Mutex},
};
use tokio::sync::Notify;

/// NodeRestriction keeps a node from giving itself this label.
const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// The metadata services of clouds, other than those at link-local addresses.
const METADATA_ADDRESSES: [IpAddr; 8] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)), // Alibaba
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),   // Azure
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),     // Oracle
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe)), // Oracle
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)), // EC2
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)), // EKS' pod identities
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)), // Google
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42)), // Scaleway
];

/// A node's view of its peers in an encrypted overlay. Clones share it.
///
/// Give it to [`Routes::for_mesh`](crate::Routes::for_mesh), which keeps it current, and to
/// [`Services::with_mesh`](crate::Services::with_mesh). Until its first
/// [`refresh`](Self::refresh) it has no effect.
///
/// # Guarantees
/// - Every Node is a peer until it is deleted, the oldest first. A node whose own Node is missing
///   has no peers.
/// - A peer's addresses are its first InternalIP of each family, unless that is in a pod range, is
///   not a global unicast address, is a cloud's metadata address, is
///   [reserved](Self::with_reserved), or is this node's too. Only a server has a server's address.
/// - Of several Nodes with one address, only a sole server keeps it, or else its
///   [holder](Self::set_holders).
/// - A pod range outside the cluster's ranges is left out if it contains a node's address.
#[derive(Clone, Debug)]
pub struct MeshView {
    node: String,
    nodes: Objects<Node>,
    slices: Option<Objects<EndpointSlice>>,
    limits: Limits,
    latest: Arc<Latest>,
}

/// The addresses that a node cannot claim.
#[derive(Clone, Debug, Default)]
struct Limits {
    /// The ranges from which nodes get their pod ranges.
    cluster: Vec<IpNet>,
    reserved: Vec<IpNet>,
    pool: AddressPool,
    api_servers: Vec<IpNet>,
    /// The node that keeps an address against later claims.
    holders: BTreeMap<IpAddr, String>,
}

#[derive(Debug, Default)]
struct Latest {
    holders: Mutex<BTreeMap<IpAddr, String>>,
    plan: Mutex<Arc<MeshPlan>>,
    detours_changed: Notify,
}

/// The peers of a node at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MeshPlan {
    /// The node itself.
    pub own: Option<NodeRoute>,
    /// The other nodes, with the ranges and addresses that lead to them.
    pub peers: Vec<NodeRoute>,
    /// The addresses of the other nodes, including those that lead to none.
    pub addresses: BTreeSet<IpAddr>,
    /// The addresses that a node reports but may not have. Traffic to them must not be dropped,
    /// unless they are among `addresses` too.
    pub ignored: BTreeSet<IpAddr>,
    pub(crate) detours: Detours,
}

/// The ways of Services around the addresses that lead to no node, or to another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Detours {
    /// The address in the mesh of an endpoint, by its address and its node. The endpoints of the
    /// API servers name no node.
    endpoints: BTreeMap<(IpAddr, Option<String>), IpAddr>,
    /// The addresses that several other nodes have. This node serves their node ports itself.
    pub(crate) shared: BTreeSet<IpAddr>,
}

impl MeshView {
    /// Creates the view of the node called `node`. `cluster` are the ranges from which nodes get
    /// their pod ranges.
    pub fn new(informers: &Informers, node: impl Into<String>, cluster: Vec<IpNet>) -> Self {
        Self::over(informers.all(), node, cluster)
    }

    pub(crate) fn over(nodes: Objects<Node>, node: impl Into<String>, cluster: Vec<IpNet>) -> Self {
        Self {
            node: node.into(),
            nodes,
            slices: None,
            limits: Limits {
                cluster,
                ..Limits::default()
            },
            latest: Arc::default(),
        }
    }

    /// Sets addresses that lead to no node, whichever reports them: `ranges`, such as those of
    /// Services and the servers' virtual IP, and the `pool` of load balancers.
    pub fn with_reserved(mut self, ranges: Vec<IpNet>, pool: AddressPool) -> Self {
        self.limits.reserved = ranges;
        self.limits.pool = pool;
        self
    }

    /// Also counts those in the EndpointSlice `default/kubernetes` as servers' addresses, since a
    /// server may have no Node.
    pub fn with_api_servers(mut self, slices: Objects<EndpointSlice>) -> Self {
        self.slices = Some(slices);
        self
    }

    /// Sets the peers that keep an address when another agent reports it too, from the next
    /// [`refresh`](Self::refresh). A holder has had the address, and is reached directly at it. A
    /// node behind NAT is not, so that no site gets the traffic for another's equal address.
    pub fn set_holders(&self, holders: BTreeMap<IpAddr, String>) {
        *lock(&self.latest.holders) = holders;
    }

    pub(crate) fn slices(&self) -> Option<&Objects<EndpointSlice>> {
        self.slices.as_ref()
    }

    /// Waits until the Nodes and the API servers have been listed.
    pub async fn ready(&self) {
        self.nodes.ready().await;
        if let Some(slices) = &self.slices {
            slices.ready().await;
        }
    }

    /// Derives the plan from the Nodes, puts it in force, and returns it.
    pub fn refresh(&self) -> Arc<MeshPlan> {
        let slices = self.slices();
        let servers = slices.and_then(|slices| slices.get(&occupied::api_servers_key()));
        let servers = servers.and_then(|slice| occupied::of_api_servers(&slice));
        let limits = Limits {
            api_servers: servers.unwrap_or_default(),
            holders: lock(&self.latest.holders).clone(),
            ..self.limits.clone()
        };

        let plan = Arc::new(MeshPlan::of(self.nodes.list(), &self.node, &limits));
        self.set(plan.clone());
        plan
    }

    /// Returns the plan in force.
    pub fn plan(&self) -> Arc<MeshPlan> {
        lock(&self.latest.plan).clone()
    }

    /// Withdraws the plan, when another overlay takes over.
    pub fn clear(&self) {
        self.set_holders(BTreeMap::new());
        self.set(Arc::default());
    }

    /// Yields the detours now, and whenever they have changed.
    pub(crate) fn detours(&self) -> impl Stream<Item = Detours> + Send + use<> {
        let start = (self.latest.clone(), None::<Detours>);
        stream::unfold(start, |(latest, known)| async move {
            let detours = loop {
                let changed = latest.detours_changed.notified();
                let detours = lock(&latest.plan).detours.clone();
                if Some(&detours) != known.as_ref() {
                    break detours;
                }
                changed.await;
            };
            Some((detours.clone(), (latest, Some(detours))))
        })
    }

    fn set(&self, plan: Arc<MeshPlan>) {
        let before = std::mem::replace(&mut *lock(&self.latest.plan), plan.clone());
        if before.detours != plan.detours {
            self.latest.detours_changed.notify_waiters();
        }
    }
}

/// The number of Nodes that have an address, and of the servers among them.
#[derive(Copy, Clone, Debug, Default)]
struct Claims {
    nodes: usize,
    servers: usize,
    /// Whether its holder is among them.
    is_held: bool,
}

impl Claims {
    fn are_won_by(self, is_server: bool, is_holder: bool) -> bool {
        self.nodes == 1 || (is_server && self.servers == 1) || (is_holder && self.servers == 0)
    }

    /// Returns whether one of several Nodes keeps the address.
    fn are_settled(self) -> bool {
        self.servers == 1 || (self.is_held && self.servers == 0)
    }
}

impl Limits {
    fn is_reserved(&self, address: IpAddr) -> bool {
        self.pool.contains(address) || self.reserved.iter().any(|range| range.contains(&address))
    }

    fn is_holder(&self, node: &str, address: IpAddr) -> bool {
        self.holders
            .get(&address)
            .is_some_and(|holder| holder == node)
    }
}

impl MeshPlan {
    fn of(mut nodes: Vec<Arc<Node>>, name: &str, limits: &Limits) -> Self {
        let cluster = &limits.cluster[..];
        let servers = nodes.iter().filter(|node| is_server(node));
        let mut of_servers = BTreeSet::from_iter(servers.flat_map(|node| occupied::of_node(node)));
        of_servers.extend(limits.api_servers.iter().copied());

        nodes.sort_by_key(|node| node.creation_timestamp());
        let mut plan = Self::default();
        let mut claims = BTreeMap::<IpAddr, Claims>::new();
        let mut peers = Vec::new();
        for node in &nodes {
            let mut route = annotated_route(node);
            let mut addresses = Vec::new();
            for address in usable_addresses(&route.via, cluster) {
                let is_taken = !is_server(node) && of_servers.contains(&IpNet::from(address));
                if !is_taken && !limits.is_reserved(address) {
                    addresses.push(address);
                } else if route.node != name {
                    // Another site may use that address rightly, so its endpoints stay reachable.
                    plan.detours.add(&route, address, false);
                    plan.ignored.insert(address);
                }
            }
            for address in &addresses {
                let claims = claims.entry(*address).or_default();
                claims.nodes += 1;
                claims.servers += usize::from(is_server(node));
                claims.is_held |= limits.is_holder(&route.node, *address);
            }
            if route.node == name {
                plan.own = Some(route);
            } else {
                route.via = addresses;
                peers.push((route, is_server(node)));
            }
        }

        let own_addresses = plan.own.as_ref().map(|own| own.via.clone());
        let own_addresses = own_addresses.unwrap_or_default();
        let is_harmless = |range: &IpNet| {
            let mut covered = claims.range(range.network()..=range.broadcast());
            cluster.iter().any(|whole| whole.contains(range)) || covered.next().is_none()
        };
        for (mut peer, is_server) in peers {
            peer.pods.retain(is_harmless);
            for address in std::mem::take(&mut peer.via) {
                let is_own = own_addresses.contains(&address);
                let is_holder = limits.is_holder(&peer.node, address);
                let is_won = claims[&address].are_won_by(is_server, is_holder);
                if !is_own {
                    plan.addresses.insert(address);
                }
                if is_won && !is_own {
                    peer.via.push(address);
                    continue;
                }
                plan.detours.add(&peer, address, is_won && is_server);
                if !is_own && !claims[&address].are_settled() {
                    plan.detours.shared.insert(address);
                }
            }
            plan.peers.push(peer);
        }

        if plan.own.is_none() {
            plan.peers.clear();
        }
        plan
    }
}

impl Detours {
    fn add(&mut self, peer: &NodeRoute, address: IpAddr, is_sole_server: bool) {
        // The overlay's device has the first address of the pod range.
        let mut inside = peer.pods.iter().map(IpNet::network);
        let Some(inside) = inside.find(|inside| inside.is_ipv4() == address.is_ipv4()) else {
            return;
        };
        self.endpoints
            .insert((address, Some(peer.node.clone())), inside);
        if is_sole_server {
            self.endpoints.insert((address, None), inside);
        }
    }

    /// Returns the slice with the addresses at which this node reaches its endpoints.
    pub(crate) fn apply(&self, slice: &Arc<EndpointSlice>) -> Arc<EndpointSlice> {
        let mut result = slice.clone();
        if self.endpoints.is_empty() {
            return result;
        }
        for (index, endpoint) in slice.endpoints.iter().flatten().enumerate() {
            let address = endpoint
                .addresses
                .first()
                .and_then(|text| text.parse::<IpAddr>().ok());
            let key = address.map(|address| (address, endpoint.node_name.clone()));
            if let Some(inside) = key.and_then(|key| self.endpoints.get(&key))
                && let Some(endpoints) = &mut Arc::make_mut(&mut result).endpoints
            {
                endpoints[index].addresses = vec![inside.to_string()];
            }
        }
        result
    }
}

pub(crate) fn is_server(node: &Node) -> bool {
    node.labels().contains_key(SERVER_LABEL)
}

/// Returns the first address of each family, if the mesh may carry it. A node that named a cloud's
/// metadata address would otherwise get the requests of all pods.
fn usable_addresses(all: &[IpAddr], cluster: &[IpNet]) -> Vec<IpAddr> {
    let is_usable = |address: &IpAddr| {
        let is_local = match address {
            IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        let is_special = address.is_loopback()
            || address.is_unspecified()
            || address.is_multicast()
            || METADATA_ADDRESSES.contains(address);
        !is_local && !is_special && cluster.iter().all(|range| !range.contains(address))
    };
    let first = |is_ipv6| all.iter().copied().find(|a| a.is_ipv6() == is_ipv6);
    [false, true]
        .into_iter()
        .filter_map(first)
        .filter(is_usable)
        .collect()
}
