//! The ranges, addresses and key that each peer is given, from what it has published.
//!
//! A peer's own addresses go through the tunnel for pods and Services, so that node ports and pods
//! on the host's network are encrypted, and reachable behind NAT. By listing an address that no
//! other node has, a peer can thus attract the packets for it. It can only reply from such an
//! address.

#[cfg(test)]
mod tests;

use crate::{
    announcement::{Announcement, is_unicast},
    device::PeerConfig,
    key::PublicKey,
    options::{Lane, WireGuardOptions},
    paths::Target,
    ranges::RangeMap,
};
use ipnet::IpNet;
use luthier_net::{ErrorKind, NodeRoute};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

/// The most pod ranges, and the most addresses, of one peer.
const MAX_RANGES: usize = 8;
/// Keeps the mappings of a NAT alive for a peer that gets no probes.
const KEEPALIVE_SECONDS: u16 = 10;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) peers: BTreeMap<String, Peer>,
    names: BTreeMap<PublicKey, String>,
    /// The keys of the peers that answer probes, by their addresses inside the tunnel.
    probed: BTreeMap<IpAddr, PublicKey>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) pods: Vec<IpNet>,
    /// The node's own addresses, which pods reach through the tunnel.
    pub(crate) addresses: Vec<IpAddr>,
    /// Without a key, the packets for the peer are dropped.
    pub(crate) key: Option<PublicKey>,
    pub(crate) endpoints: Vec<SocketAddr>,
    /// `None` for stock WireGuard, and while either end has no address inside the tunnel.
    pub(crate) target: Option<Target>,
    pub(crate) problem: Option<String>,
}

impl Peer {
    /// Returns the peer's settings on an interface, if it belongs there.
    pub(crate) fn config(&self, lane: Lane) -> Option<(PublicKey, PeerConfig)> {
        let is_probed = self.target.is_some();
        let key = self.key.filter(|_| is_probed || lane == Lane::Direct)?;
        let addresses = self.addresses.iter().copied().map(IpNet::from);
        let config = PeerConfig {
            allowed: self.pods.iter().copied().chain(addresses).collect(),
            keepalive_seconds: if is_probed { 0 } else { KEEPALIVE_SECONDS },
        };
        Some((key, config))
    }
}

/// Returns a node's addresses inside the tunnel: the network address of its first pod range in each
/// family, which no pod gets. That of IPv4 comes first.
pub(crate) fn tunnel_addresses(pods: &[IpNet]) -> Vec<IpAddr> {
    let first = |is_ipv6: bool| {
        pods.iter()
            .map(IpNet::network)
            .find(|a| a.is_ipv6() == is_ipv6)
    };
    [false, true].into_iter().filter_map(first).collect()
}

/// The assignments so far, each with the name of its node.
struct Claims<'a> {
    options: &'a WireGuardOptions,
    /// The addresses of all nodes.
    machines: BTreeSet<IpAddr>,
    ranges: RangeMap<&'a str>,
    keys: BTreeMap<PublicKey, &'a str>,
}

impl Plan {
    /// Plans for `nodes`. Of two that have the same key, range or address, the one that had it in
    /// `previous` keeps it, and otherwise the first.
    pub(crate) fn new(
        options: &WireGuardOptions,
        own: Option<&NodeRoute>,
        own_key: PublicKey,
        nodes: &[NodeRoute],
        previous: &Self,
    ) -> Self {
        let own_name = own.map_or("this node", |own| &own.node);
        let nodes = Vec::from_iter(nodes.iter().filter(|node| node.node != own_name));
        let announcements = Vec::from_iter(nodes.iter().map(|node| Announcement::of(node)));

        let machines = nodes.iter().copied().chain(own).flat_map(|node| &node.via);
        let mut claims = Claims {
            options,
            machines: machines.copied().collect(),
            ranges: RangeMap::default(),
            keys: [(own_key, own_name)].into(),
        };
        if let Some(own) = own {
            let addresses = own.via.iter().copied().map(IpNet::from);
            for range in own.pods.iter().map(IpNet::trunc).chain(addresses) {
                claims.claim(range, own_name);
            }
        }
        for (node, announcement) in nodes.iter().zip(&announcements) {
            if let Some(before) = previous.peers.get(&node.node) {
                claims.keep(node, announcement.as_ref().ok(), before);
            }
        }

        // All pod ranges go before the addresses, which a node chooses itself.
        let peers = Vec::from_iter(nodes.iter().map(|node| claims.pods(node)));
        let mut plan = Self::default();
        for ((node, announcement), mut peer) in nodes.iter().zip(announcements).zip(peers) {
            peer.addresses = claims.addresses(node);
            match announcement.map_err(|error| error.kind) {
                Ok(announcement) => claims.admit(own, node, announcement, &mut peer),
                Err(_) if node.node.is_empty() => {}
                Err(ErrorKind::NotReady(why)) => peer.problem = Some(why),
                Err(kind) => peer.problem = Some(kind.to_string()),
            }
            plan.insert(&node.node, peer);
        }
        plan
    }

    fn insert(&mut self, name: &str, peer: Peer) {
        if let Some(key) = peer.key {
            self.names.insert(key, name.to_owned());
            self.probed.extend(
                peer.target
                    .as_ref()
                    .map(|target| (target.address.ip(), key)),
            );
        }
        self.peers.insert(name.to_owned(), peer);
    }

    /// Returns the peer that has `key`, with its name.
    pub(crate) fn by_key(&self, key: PublicKey) -> Option<(&String, &Peer)> {
        self.peers.get_key_value(self.names.get(&key)?)
    }

    /// Returns the key of the peer whose probes come from `address`.
    pub(crate) fn probed_at(&self, address: IpAddr) -> Option<PublicKey> {
        self.probed.get(&address).copied()
    }

    /// Returns the cluster's ranges, and the ranges of peers that lie outside them.
    pub(crate) fn cover(&self, options: &WireGuardOptions) -> Vec<IpNet> {
        let all = self.peers.values().flat_map(|peer| &peer.pods);
        let outside = all.filter(|range| !is_in_cluster(options, **range));
        options.cluster.iter().chain(outside).copied().collect()
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.peers
            .values()
            .flat_map(|peer| peer.addresses.iter().copied())
    }
}

pub(crate) fn is_in_cluster(options: &WireGuardOptions, range: IpNet) -> bool {
    options.cluster.iter().any(|all| all.contains(&range))
}

impl<'a> Claims<'a> {
    /// Gives `range` to `name` unless it overlaps another, and returns the owner.
    fn claim(&mut self, range: IpNet, name: &'a str) -> &'a str {
        if let Some(owner) = self.ranges.overlapping(range) {
            return owner;
        }
        self.ranges.insert(range, name);
        name
    }

    /// Claims what `node` had, and still publishes.
    fn keep(&mut self, node: &'a NodeRoute, announcement: Option<&Announcement>, before: &Peer) {
        let pods = node
            .pods
            .iter()
            .map(IpNet::trunc)
            .filter(|r| before.pods.contains(r));
        let addresses = node
            .via
            .iter()
            .filter(|address| before.addresses.contains(address));
        for range in pods.chain(addresses.copied().map(IpNet::from)) {
            self.claim(range, &node.node);
        }
        if let Some(key) = before
            .key
            .filter(|key| announcement.is_some_and(|a| a.public_key == *key))
        {
            self.keys.entry(key).or_insert(&node.node);
        }
    }

    fn has_family(&self, address: IpAddr) -> bool {
        let mut cluster = self.options.cluster.iter();
        cluster.any(|range| range.addr().is_ipv6() == address.is_ipv6())
    }

    /// Returns a peer with the pod ranges that `node` may have.
    fn pods(&mut self, node: &'a NodeRoute) -> Peer {
        let mut peer = Peer::default();
        for range in node.pods.iter().map(IpNet::trunc).take(MAX_RANGES) {
            match self.refusal(range, &node.node, &peer.pods) {
                Some(why) => peer.problem = Some(format!("its pod range {range} {why}")),
                None => peer.pods.push(range),
            }
        }
        peer
    }

    /// Claims a pod range, or returns why that is not possible.
    fn refusal(&mut self, range: IpNet, name: &'a str, granted: &[IpNet]) -> Option<String> {
        if !self.has_family(range.addr()) {
            return Some("is of an IP family that the cluster does not have".into());
        }
        if granted
            .iter()
            .any(|other| other.contains(&range) || range.contains(other))
        {
            return Some("overlaps another of its own".into());
        }

        // Inside the cluster's ranges no address counts, or a node could cut another off by
        // publishing one.
        if !is_in_cluster(self.options, range) {
            if self.options.cluster.iter().any(|all| range.contains(all)) {
                return Some("contains a whole range of the cluster".into());
            }
            if let Some(address) = self
                .machines
                .range(range.network()..=range.broadcast())
                .next()
            {
                return Some(format!("contains the node address {address}"));
            }
        }
        let owner = self.claim(range, name);
        (owner != name).then(|| format!("overlaps that of {owner}"))
    }

    /// Returns the addresses of `node` that go through the tunnel. Nodes behind different NATs may
    /// well have the same, so that is no fault.
    fn addresses(&mut self, node: &'a NodeRoute) -> Vec<IpAddr> {
        let mut granted = vec![];
        if !self.options.routes_node_addresses {
            return granted;
        }
        let limit = if node.node.is_empty() {
            usize::MAX
        } else {
            MAX_RANGES
        };
        for &address in node.via.iter().take(limit) {
            let is_routable = is_unicast(address)
                && self.has_family(address)
                && !is_in_cluster(self.options, address.into());
            if is_routable && self.claim(address.into(), &node.node) == node.node {
                granted.push(address);
            }
        }
        granted
    }

    /// Gives `peer` its key, endpoints and probes.
    fn admit(
        &mut self,
        own: Option<&NodeRoute>,
        node: &'a NodeRoute,
        announcement: Announcement,
        peer: &mut Peer,
    ) {
        let owner = *self
            .keys
            .entry(announcement.public_key)
            .or_insert(&node.node);
        if owner != node.node {
            peer.problem = Some(format!("it has published the key of {owner}"));
            return;
        }
        peer.key = Some(announcement.public_key);

        // Neither an address inside the tunnel nor this node's own port leads to a peer.
        peer.endpoints = announcement.endpoints;
        peer.endpoints.retain(|endpoint| {
            let is_own = own.is_some_and(|own| own.via.contains(&endpoint.ip()))
                && endpoint.port() == self.options.port;
            !is_own && !is_in_cluster(self.options, endpoint.ip().into())
        });

        let (Some(own), Some(port)) = (own, announcement.mesh_port) else {
            return;
        };
        let own_addresses = tunnel_addresses(&own.pods);
        let is_shared = |a: &IpAddr| own_addresses.iter().any(|own| own.is_ipv6() == a.is_ipv6());
        let address = tunnel_addresses(&peer.pods).into_iter().find(is_shared);
        peer.target = address.map(|address| Target {
            address: SocketAddr::new(address, port),
            endpoints: peer.endpoints.clone(),
            is_follower: own.node < node.node,
        });
    }
}
