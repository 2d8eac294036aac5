//! Routes to the pods of other nodes on the same link.

use crate::{
    NodeId,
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

/// An [`Overlay`] without encapsulation: each peer's pod range is routed to the peer's address,
/// as with flannel's host-gw backend. IPv4 only.
///
/// # Guarantees
/// Each call compares the kernel's routes with the peers, so it also repairs flushed routes and
/// removes those of an earlier process. A peer that is not on a link of this node, or whose range
/// contains a node address, gets no route and one warning; the other peers are not affected.
#[derive(Debug)]
pub struct HostGateway {
    env: Env,
    id: NodeId,
    /// The warnings in force. The lock also serializes changes, including those of dropped calls.
    warned: Arc<Mutex<BTreeSet<String>>>,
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

    async fn reconcile(&self, peers: &[NodeRoute]) -> Result<()> {
        let (id, peers, warned) = (self.id, peers.to_vec(), self.warned.clone());
        with_netlink(&self.env, "reconcile", "node routes", move |netlink| {
            let mut warned = warned.lock().unwrap_or_else(PoisonError::into_inner);
            let (wanted, warnings) = plan(netlink, id, &peers)?;
            for warning in warnings.difference(&warned) {
                tracing::warn!("{warning}");
            }
            *warned = warnings;
            let mut present = BTreeSet::from_iter(netlink.own_routes()?);
            present.retain(|route| route.metric == id.metric() && route.gateway.is_some());
            // Adding first leaves no gap when a peer's address changes.
            let added = wanted.difference(&present).map(|r| netlink.add_route(r));
            let deleted = present.difference(&wanted).map(|r| netlink.delete_route(r));
            Vec::from_iter(added.chain(deleted)).into_iter().collect()
        })
        .await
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
    if address.is_ipv6() {
        return Ok(Reach::Remote);
    }
    Ok(match netlink.route_to(address)? {
        Some(route) if route.local => Reach::Local,
        Some(route) if route.gateway.is_none() => Reach::OnLink(route.link),
        _ => Reach::Remote,
    })
}

/// Returns the wanted routes, and a warning for each range that gets none.
fn plan(
    netlink: &Netlink,
    id: NodeId,
    peers: &[NodeRoute],
) -> io::Result<(BTreeSet<Route>, BTreeSet<String>)> {
    let own = netlink.addresses()?.into_iter().map(|(_, a)| a.addr());
    let of_peers = peers.iter().flat_map(|peer| peer.via.iter().copied());
    let node_addresses = BTreeSet::from_iter(own.chain(of_peers));
    let mut routes = BTreeMap::<IpNet, Route>::new();
    let mut warnings = BTreeSet::new();
    for peer in peers {
        let reaches = peer.via.iter().map(|via| Ok((*via, reach(netlink, *via)?)));
        let reaches = reaches.collect::<io::Result<Vec<_>>>()?;
        let next_hop = reaches.iter().find_map(|(via, reach)| match reach {
            Reach::OnLink(link) => Some((*via, *link)),
            _ => None,
        });
        // A node in this namespace routes its pods itself, and one without an address is starting.
        let local = reaches.iter().any(|(_, reach)| *reach == Reach::Local);
        if next_hop.is_none() && (local || reaches.is_empty()) {
            continue;
        }
        for range in peer.pods.iter().map(IpNet::trunc) {
            let mut covered = node_addresses.range(range.network()..=range.broadcast());
            let reason = match (next_hop, covered.next()) {
                _ if range.addr().is_ipv6() => "IPv6 is not supported".to_owned(),
                (_, Some(address)) => format!("the range contains the node address {address}"),
                _ if routes.contains_key(&range) => "another node has the same range".to_owned(),
                (None, _) => format!("none of {:?} is on a link of this node", peer.via),
                (Some((via, link)), None) => {
                    let route = Route {
                        gateway: Some(via),
                        metric: id.metric(),
                        ..Route::on_link(range, link)
                    };
                    routes.insert(range, route);
                    continue;
                }
            };
            let node = &peer.node;
            warnings.insert(format!(
                "no route to the pods {range} of node {node}: {reason}"
            ));
        }
    }
    Ok((routes.into_values().collect(), warnings))
}
