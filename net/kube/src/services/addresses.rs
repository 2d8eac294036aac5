//! The choice of the addresses on which node ports answer.
//!
//! The rules are those of kube-proxy's `--nodeport-addresses`, in
//! `pkg/proxy/util/nodeport_addresses.go` of Kubernetes.
//!
//! The machine's addresses are read every 3 seconds. A load balancer whose ingress is the node's
//! own address answers there in any case, and also on the chosen addresses other than 127.0.0.1.

use crate::{nodes::split, terms::NODE_PORT_ADDRESSES};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use luthier_env::{Env, MonotonicTime, lock};
use luthier_kube::Objects;
use luthier_net::{Error, ErrorKind, NodeAddresses, NodeRoute};
use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
    sync::Mutex,
    time::Duration,
};

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Each address multiplies the dataplane's entries for node ports.
const MAX_SECONDARY_ADDRESSES: usize = 64;
const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The addresses of the machine on which node ports and health checks answer.
///
/// # Examples
///
/// ```
/// use luthier_net_kube::NodePortAddresses;
///
/// assert_eq!("primary".parse::<NodePortAddresses>()?, NodePortAddresses::Primary);
/// assert!("192.0.2.0/24,fd00::/8".parse::<NodePortAddresses>().is_ok());
/// # Ok::<_, luthier_net::Error>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodePortAddresses {
    /// All of them and 127.0.0.1, unless the node's own address is loopback: then only that.
    #[default]
    All,
    /// The node's own addresses.
    Primary,
    /// Those in these ranges. An IP family without a range is as under [`All`](Self::All).
    Ranges(Vec<IpNet>),
    /// The node's own addresses and 127.0.0.1. A dataplane with fixed addresses keeps those.
    PrimaryAndLocalhost,
}

impl FromStr for NodePortAddresses {
    type Err = Error;

    /// Parses `primary`, or comma-separated CIDRs.
    fn from_str(text: &str) -> Result<Self, Error> {
        if text.trim() == "primary" {
            return Ok(Self::Primary);
        }
        let parse = |range: &str| {
            range.trim().parse().map_err(|_| {
                let why = "expected CIDRs such as 192.0.2.0/24, or `primary` alone";
                Error::new(ErrorKind::Failed(why.into()), "parse", format!("`{range}`"))
            })
        };
        let ranges: Result<_, _> = text.split(',').map(parse).collect();
        ranges.map(Self::Ranges)
    }
}

impl NodePortAddresses {
    fn admits(&self, address: IpAddr, primary: &BTreeSet<IpAddr>) -> bool {
        let is_primary = primary.contains(&address);
        let is_of_family = |range: &IpNet| range.addr().is_ipv4() == address.is_ipv4();
        match self {
            Self::Primary => is_primary,
            Self::PrimaryAndLocalhost => is_primary || address == LOCALHOST,
            Self::Ranges(ranges) if ranges.iter().any(is_of_family) => {
                ranges.iter().any(|range| range.contains(&address))
            }
            Self::All | Self::Ranges(_) => is_primary || !primary.iter().all(IpAddr::is_loopback),
        }
    }
}

/// A view of the node's addresses that follows its Node object and the machine.
#[derive(Debug)]
pub(super) struct Follower {
    pub(super) node: String,
    pub(super) nodes: Objects<Node>,
    pub(super) choice: NodePortAddresses,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    primary: BTreeSet<IpAddr>,
    /// All addresses of the machine, as last listed.
    machine: BTreeSet<IpAddr>,
    polled_at: Option<MonotonicTime>,
    is_truncated: bool,
}

impl Follower {
    pub(super) fn new(
        node: String,
        nodes: Objects<Node>,
        choice: NodePortAddresses,
        mut primary: BTreeSet<IpAddr>,
    ) -> Self {
        if !primary.iter().all(IpAddr::is_loopback) {
            primary.retain(|address| !address.is_loopback());
        }
        Self {
            node,
            nodes,
            choice,
            state: Mutex::new(State {
                primary,
                ..State::default()
            }),
        }
    }

    /// Returns all addresses of the machine, as last listed.
    pub(super) fn machine(&self) -> BTreeSet<IpAddr> {
        lock(&self.state).machine.clone()
    }

    /// Makes the next poll read the addresses.
    pub(super) fn expire(&self) {
        lock(&self.state).polled_at = None;
    }

    /// Returns the addresses, unless they were read a moment ago.
    pub(super) async fn poll(&self, env: &Env) -> Option<NodeAddresses> {
        let now = env.now();
        let polled_at = lock(&self.state).polled_at;
        if polled_at.is_some_and(|at| now - at < POLL_INTERVAL) {
            return None;
        }
        lock(&self.state).polled_at = Some(now);

        let listed = env.blocking(list_machine).await;
        let machine = match listed.unwrap_or_else(|e| Err(io::Error::other(e))) {
            Ok(machine) => machine,
            Err(error) => {
                tracing::warn!("cannot list the machine's addresses for node ports: {error}");
                self.machine()
            }
        };
        lock(&self.state).machine.clone_from(&machine);
        let (own, peers) = split(&self.nodes, &self.node);
        Some(lock(&self.state).update(&self.choice, &machine, own.as_ref(), &peers))
    }
}

impl State {
    fn update(
        &mut self,
        choice: &NodePortAddresses,
        machine: &BTreeSet<IpAddr>,
        own: Option<&NodeRoute>,
        peers: &[NodeRoute],
    ) -> NodeAddresses {
        // Addresses that the machine lacks are those of an earlier run, and about to be replaced.
        let is_held = |address: &IpAddr| address.is_loopback() || machine.contains(address);
        if let Some(own) = own.filter(|own| !own.via.is_empty() && own.via.iter().all(is_held)) {
            self.primary = own.via.iter().copied().collect();
        }

        let admits = |address: &IpAddr| choice.admits(*address, &self.primary);
        let secondary = machine.difference(&self.primary).copied().filter(admits);
        let mut secondary = secondary.filter(|address| is_usable(*address, machine, own, peers));
        let primary = self.primary.iter().copied().chain([LOCALHOST]);
        let mut node_ports = Vec::from_iter(primary.filter(admits));
        node_ports.extend(secondary.by_ref().take(MAX_SECONDARY_ADDRESSES));

        let is_truncated = secondary.next().is_some();
        if is_truncated && !self.is_truncated {
            tracing::warn!(
                "node ports answer on only {MAX_SECONDARY_ADDRESSES} further addresses of this \
                 machine; choose them with {NODE_PORT_ADDRESSES}"
            );
        }
        self.is_truncated = is_truncated;
        NodeAddresses::new(self.primary.clone()).with_node_ports(node_ports)
    }
}

/// Returns whether a client can have a reason to use this address of the machine for this node.
fn is_usable(
    address: IpAddr,
    machine: &BTreeSet<IpAddr>,
    own: Option<&NodeRoute>,
    peers: &[NodeRoute],
) -> bool {
    // These are for the machine's own programs, such as a DNS cache on 169.254.20.10.
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    let mut own_pods = own.iter().flat_map(|own| &own.pods);
    let is_tunnels = own_pods.any(|range| range.network() == address);
    // Several nodes can share a network namespace, and each serves its own addresses. The podCIDR
    // of a node elsewhere means nothing here: a CNI plugin may give this machine an address of it.
    let is_peers = peers.iter().any(|peer| {
        let is_here = peer
            .via
            .iter()
            .all(|a| a.is_loopback() || machine.contains(a));
        let has_range = peer.pods.iter().any(|range| range.contains(&address));
        peer.via.contains(&address) || (is_here && has_range)
    });
    !(address.is_loopback() || is_link_local || is_tunnels || is_peers)
}

fn list_machine() -> io::Result<BTreeSet<IpAddr>> {
    let address = |entry: nix::ifaddrs::InterfaceAddress| {
        let address = entry.address?;
        let v4 = address.as_sockaddr_in().map(|a| IpAddr::V4(a.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|a| IpAddr::V6(a.ip())))
    };
    Ok(nix::ifaddrs::getifaddrs()?.filter_map(address).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(text: &str) -> BTreeSet<IpAddr> {
        let all = text.split_whitespace();
        all.map(|address| address.parse().unwrap()).collect()
    }

    fn node(pods: &str, via: &str) -> NodeRoute {
        let via = Vec::from_iter(addresses(via));
        NodeRoute::new("node", vec![pods.parse().unwrap()], via)
    }

    fn state(primary: &str) -> State {
        State {
            primary: addresses(primary),
            ..State::default()
        }
    }

    #[test]
    fn node_ports_get_the_chosen_addresses_but_not_those_of_other_nodes() {
        let machine = addresses(
            "127.0.0.1 ::1 fe80::1 192.0.2.1 192.0.2.2 100.64.0.1 fd00::1 \
             10.42.0.0 10.42.0.1 10.42.1.1 169.254.20.10",
        );
        let peers = [
            node("10.42.1.0/24", "192.0.2.2"),
            node("100.64.0.0/24", "192.0.2.3"),
        ];
        for (primary, choice, expected) in [
            (
                "192.0.2.1",
                None,
                "127.0.0.1 192.0.2.1 100.64.0.1 fd00::1 10.42.0.1",
            ),
            ("192.0.2.1", Some("primary"), "192.0.2.1"),
            ("192.0.2.1", Some("100.64.0.0/10"), "100.64.0.1 fd00::1"),
            ("192.0.2.1", Some("127.0.0.0/8, ::1/128"), "127.0.0.1"),
            ("127.0.0.1", None, "127.0.0.1"),
            ("127.0.0.1", Some("100.64.0.0/10"), "100.64.0.1"),
        ] {
            let parsed = choice.map_or(NodePortAddresses::All, |text| text.parse().unwrap());
            let own = node("10.42.0.0/24", primary);

            let chosen = state(primary).update(&parsed, &machine, Some(&own), &peers);

            assert_eq!(chosen.node_ports, addresses(expected), "{choice:?}");
        }
    }

    #[test]
    fn primary_and_localhost_leaves_a_public_address_closed() {
        let machine = addresses("127.0.0.1 192.0.2.1 203.0.113.1");
        let choice = NodePortAddresses::PrimaryAndLocalhost;

        let chosen = state("192.0.2.1").update(&choice, &machine, None, &[]);

        assert_eq!(chosen.node_ports, addresses("127.0.0.1 192.0.2.1"));
    }

    #[test]
    fn primary_address_follows_the_node_to_addresses_that_the_machine_has() {
        let mut state = state("127.0.0.1");
        for (machine, published, expected) in [
            ("", "192.0.2.9", "127.0.0.1"),
            ("192.0.2.9", "192.0.2.9", "192.0.2.9"),
            ("192.0.2.1 192.0.2.9", "192.0.2.1", "192.0.2.1"),
            ("", "127.0.0.1", "127.0.0.1"),
            ("192.0.2.3", "192.0.2.3", "192.0.2.3"),
        ] {
            let own = node("10.42.0.0/24", published);
            let machine = addresses(machine);

            let chosen = state.update(&NodePortAddresses::All, &machine, Some(&own), &[]);

            assert_eq!(chosen.primary, addresses(expected), "{published}");
        }
    }

    #[test]
    fn machine_with_a_thousand_addresses_keeps_its_primary_one_within_the_bound() {
        let many = (0..1000).map(|n| IpAddr::from(Ipv4Addr::from_bits(0x0a00_0001 + n)));

        let chosen = state("192.0.2.1").update(&NodePortAddresses::All, &many.collect(), None, &[]);

        assert_eq!(chosen.node_ports.len(), MAX_SECONDARY_ADDRESSES + 2);
        assert!(chosen.primary.is_subset(&chosen.node_ports));
    }

    #[test]
    fn anything_but_cidrs_or_primary_alone_is_rejected() {
        for text in ["", "192.0.2.1", "primary,10.0.0.0/8", "10.0.0.0/8,", "all"] {
            let error = text.parse::<NodePortAddresses>().unwrap_err();
            assert!(error.to_string().contains("expected CIDRs"), "{error}");
        }
    }
}
