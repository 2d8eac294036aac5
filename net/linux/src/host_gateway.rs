//! Routes to the pods of other nodes on the same link.

use crate::{
    NodeId,
    annotations::{self, Annotations},
    netlink::{Netlink, Route, with_netlink},
};
use async_trait::async_trait;
use ipnet::IpNet;
use luthier_env::Env;
use luthier_net::{NodeRoute, Overlay, Result};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
};

/// The metric that the kernel gives an IPv6 route in place of 0.
const DEFAULT_IPV6_METRIC: u32 = 1024;

/// An [`Overlay`] without encapsulation: each peer's pod range is routed to the peer's address of
/// the same family. It publishes the annotations of flannel's host-gw backend.
///
/// # Guarantees
/// Each call compares the kernel's routes with the peers, so it also repairs flushed routes and
/// removes those of an earlier process. A peer that is not on a link of this node, or whose range
/// contains a node address, gets no route and one warning; the other peers are not affected.
#[derive(Debug)]
pub struct HostGateway {
    env: Env,
    id: NodeId,
    /// The lock also serializes changes, including those of dropped calls.
    warned: Arc<Mutex<Warnings>>,
}

impl HostGateway {
    /// Creates the overlay of the node `id`. Nothing changes before the first call.
    pub fn new(env: &Env, id: NodeId) -> Self {
        Self {
            env: env.clone(),
            id,
            warned: Arc::default(),
        }
    }
}

#[async_trait]
impl Overlay for HostGateway {
    fn mtu(&self, underlay: u32) -> u32 {
        underlay
    }

    async fn configure(&self, own: &NodeRoute) -> Result<Annotations> {
        Ok(annotations::of_host_gateway(&own.via))
    }

    async fn reconcile(&self, peers: &[NodeRoute]) -> Result<()> {
        let (id, peers, warned) = (self.id, peers.to_vec(), self.warned.clone());
        with_netlink(&self.env, "reconcile", "node routes", move |netlink| {
            let mut warned = warned.lock().unwrap_or_else(PoisonError::into_inner);
            let plan = plan(netlink, &peers, |peer, range, direct| {
                let hop = direct.ok_or_else(|| off_link(peer))?;
                Ok(hop.route(id, range))
            })?;
            warned.replace(plan.warnings);
            replace_routes(netlink, id, plan.paths.into_values().collect()).map(drop)
        })
        .await
    }
}

/// The warnings in force.
#[derive(Debug, Default)]
pub(crate) struct Warnings(BTreeSet<String>);

impl Warnings {
    /// Replaces the warnings, and logs the new ones.
    pub(crate) fn replace(&mut self, warnings: BTreeSet<String>) {
        for warning in warnings.difference(&self.0) {
            tracing::warn!("{warning}");
        }
        self.0 = warnings;
    }
}

/// The path from this node to a peer's address.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// The peer shares this network namespace.
    Local,
    /// Directly, on the link with this index.
    OnLink(u32),
    /// Through a router, or not at all.
    Remote,
}

pub(crate) fn reach(netlink: &Netlink, address: IpAddr) -> io::Result<Reach> {
    Ok(match netlink.route_to(address) {
        Ok(Some(route)) if route.local => Reach::Local,
        Ok(Some(route)) if route.gateway.is_none() => Reach::OnLink(route.link),
        // `Unsupported` is a kernel without IPv6.
        Err(e) if e.kind() != io::ErrorKind::Unsupported => return Err(e),
        _ => Reach::Remote,
    })
}

/// A neighbour that packets are routed to.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct NextHop {
    pub(crate) address: IpAddr,
    pub(crate) link: u32,
}

impl NextHop {
    pub(crate) fn route(self, id: NodeId, range: IpNet) -> Route {
        Route {
            gateway: Some(self.address),
            metric: metric(id, range),
            ..Route::on_link(range, self.link)
        }
    }
}

fn metric(id: NodeId, range: IpNet) -> u32 {
    match (id.metric(), range) {
        (0, IpNet::V6(_)) => DEFAULT_IPV6_METRIC,
        (metric, _) => metric,
    }
}

/// The path to each pod range of the peers, and a warning for each range that gets none.
#[derive(Debug)]
pub(crate) struct Plan<T> {
    pub(crate) paths: BTreeMap<IpNet, T>,
    pub(crate) warnings: BTreeSet<String>,
}

pub(crate) fn off_link(peer: &NodeRoute) -> String {
    format!(
        "none of {:?} is in the range's family and on a link of this node",
        peer.via
    )
}

/// Calls `choose` for each range that may be routed, with the peer's address on a link of this
/// node if it has one. `choose` returns the path, or the reason why there is none.
pub(crate) fn plan<T>(
    netlink: &Netlink,
    peers: &[NodeRoute],
    mut choose: impl FnMut(&NodeRoute, IpNet, Option<NextHop>) -> std::result::Result<T, String>,
) -> io::Result<Plan<T>> {
    let own = netlink.addresses()?.into_iter().map(|(_, a)| a.addr());
    let of_peers = peers.iter().flat_map(|peer| peer.via.iter().copied());
    let node_addresses = BTreeSet::from_iter(own.chain(of_peers));
    let (mut paths, mut warnings) = (BTreeMap::new(), BTreeSet::new());
    for peer in peers {
        let (mut hops, mut local) = (vec![], false);
        for &address in &peer.via {
            match reach(netlink, address)? {
                Reach::OnLink(link) => hops.push(NextHop { address, link }),
                Reach::Local => local = true,
                Reach::Remote => {}
            }
        }
        // A node in this namespace routes its pods itself, and one without an address is starting.
        if hops.is_empty() && (local || peer.via.is_empty()) {
            continue;
        }
        for range in peer.pods.iter().map(IpNet::trunc) {
            let in_family = |hop: &NextHop| hop.address.is_ipv6() == range.addr().is_ipv6();
            let mut covered = node_addresses.range(range.network()..=range.broadcast());
            let path = match covered.next() {
                Some(address) => Err(format!("the range contains the node address {address}")),
                None if paths.contains_key(&range) => Err("another node has the same range".into()),
                None => choose(peer, range, hops.iter().copied().find(in_family)),
            };
            match path {
                Ok(path) => {
                    paths.insert(range, path);
                }
                Err(reason) => {
                    let node = &peer.node;
                    warnings.insert(format!(
                        "no route to the pods {range} of node {node}: {reason}"
                    ));
                }
            }
        }
    }
    Ok(Plan { paths, warnings })
}

/// Lists the node's routes to its peers.
pub(crate) fn peer_routes(netlink: &Netlink, id: NodeId) -> io::Result<BTreeSet<Route>> {
    let mut all = BTreeSet::from_iter(netlink.own_routes()?);
    all.retain(|r| r.metric == metric(id, r.destination) && r.gateway.is_some());
    Ok(all)
}

/// Makes `wanted` the node's routes to its peers, and returns whether they differed. It tries every
/// change, and returns the first error.
pub(crate) fn replace_routes(
    netlink: &Netlink,
    id: NodeId,
    wanted: BTreeSet<Route>,
) -> io::Result<bool> {
    let present = peer_routes(netlink, id)?;
    // Adding first leaves no gap when a peer's address changes, but IPv6 would merge the old and
    // the new route into one with two next hops.
    let (early, late): (Vec<&Route>, Vec<&Route>) = present
        .difference(&wanted)
        .partition(|route| route.destination.addr().is_ipv6());
    let early = early.into_iter().map(|r| netlink.delete_route(r));
    let added = wanted.difference(&present).map(|r| netlink.add_route(r));
    let late = late.into_iter().map(|r| netlink.delete_route(r));
    early.chain(added).chain(late).fold(Ok(()), first_error)?;
    Ok(present != wanted)
}

/// Folds results without stopping at an error.
pub(crate) fn first_error(first: io::Result<()>, next: io::Result<()>) -> io::Result<()> {
    first.and(next)
}
