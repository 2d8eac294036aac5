//! The description of the traffic that a node's firewall must let through.

use crate::{Mode, NodeId, family::Family};
use ipnet::IpNet;
use luthier_net::{NodeRanges, Protocol};
use std::{collections::BTreeSet, net::IpAddr};

/// The traffic of a cluster, as one node sees it.
///
/// The *members* of the cluster are its pod ranges, the addresses of its nodes, and `servers`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterTraffic {
    /// The way in which the node's pods are attached.
    pub mode: Mode,
    /// The node's pod ranges, the service ranges and the other nodes.
    pub ranges: NodeRanges,
    /// The addresses of the cluster's machines that need not be nodes, such as API servers.
    pub servers: BTreeSet<IpAddr>,
    /// The endpoints of Services that are no members.
    pub external_endpoints: BTreeSet<IpAddr>,
    /// The node's ports that members may reach, such as the kubelet's. VXLAN's is implied.
    pub member_ports: BTreeSet<(Protocol, u16)>,
    /// The node's ports that are endpoints of Services. Members may reach them, and so may the
    /// clients of a node port or load balancer.
    pub endpoint_ports: BTreeSet<(Protocol, u16)>,
    /// The node's ports that anyone may reach, such as health check node ports.
    pub public_ports: BTreeSet<(Protocol, u16)>,
    /// The UDP ports of an encrypted overlay. Anyone may reach them and be reached from them,
    /// because the address of a peer behind NAT is not known. With any such port, the nodes may also
    /// exchange UDP between the first addresses of their pod ranges, for probes and relays.
    pub mesh_ports: BTreeSet<u16>,
    /// The addresses of the cluster DNS, which are translated to a port of the node. Without any,
    /// members reach every port of the node to which a connection is translated.
    pub dns: BTreeSet<IpAddr>,
    /// The node ports, and the ports of load balancers and external IPs. firewalld accepts all
    /// translated connections, so those to these ports are kept from the node's closed ones.
    pub frontend_ports: BTreeSet<(Protocol, u16)>,
    /// The ports that the node's pods on the host's network declare. Under firewalld, members may
    /// reach them.
    pub host_pod_ports: BTreeSet<(Protocol, u16)>,
    /// Whether a proxy on the node listens on the addresses of the service ranges.
    pub has_userspace_proxy: bool,
}

/// The interfaces through which the node reaches its pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Interface {
    pub(super) name: String,
    pub(super) is_prefix: bool,
}

impl Interface {
    /// Returns the name, with the `wildcard` of a firewall's syntax if it is a prefix.
    pub(super) fn pattern(&self, wildcard: &str) -> String {
        let wildcard = if self.is_prefix { wildcard } else { "" };
        format!("{}{wildcard}", self.name)
    }
}

impl ClusterTraffic {
    /// Creates the traffic between pods and nodes, without a port of the node.
    pub fn new(mode: Mode, ranges: NodeRanges) -> Self {
        Self {
            mode,
            ranges,
            servers: BTreeSet::new(),
            external_endpoints: BTreeSet::new(),
            member_ports: BTreeSet::new(),
            endpoint_ports: BTreeSet::new(),
            public_ports: BTreeSet::new(),
            mesh_ports: BTreeSet::new(),
            dns: BTreeSet::new(),
            frontend_ports: BTreeSet::new(),
            host_pod_ports: BTreeSet::new(),
            has_userspace_proxy: false,
        }
    }

    /// Returns `None` if another plugin names the pods' interfaces.
    pub(super) fn pod_interface(&self, id: NodeId) -> Option<Interface> {
        let (name, is_prefix) = match self.mode {
            Mode::Ptp => (id.veth_prefix(), true),
            Mode::Bridge | Mode::Macvlan => (id.device(), false),
            Mode::External => return None,
        };
        Some(Interface { name, is_prefix })
    }

    /// Returns the members that are recognised by their address. The node's own pods are among
    /// them only if they have no known interface, because a neighbour can forge an address.
    pub(super) fn members(&self) -> Vec<IpNet> {
        let peers = &self.ranges.peers;
        let machines = peers.iter().flat_map(|peer| &peer.via).chain(&self.servers);
        let machines = machines.filter(|address| !address.is_loopback());

        let mut members = Vec::from_iter(machines.map(|address| IpNet::from(*address)));
        members.extend(peers.iter().flat_map(|peer| &peer.pods));
        if self.mode == Mode::External {
            members.extend(&self.ranges.pods);
        }
        IpNet::aggregate(&members)
    }

    /// Returns the ports that anyone may reach, those of the mesh first.
    pub(super) fn open_ports(&self) -> impl Iterator<Item = (Protocol, u16)> + '_ {
        let mesh = self.mesh_ports.iter().map(|port| (Protocol::Udp, *port));
        mesh.chain(self.public_ports.iter().copied())
    }

    pub(super) fn uses(&self, family: Family) -> bool {
        let own = self.ranges.pods.iter().chain(&self.ranges.services);
        let mut all = own.copied().chain(self.members());
        all.any(|range| Family::of(range.addr()) == family)
    }
}

pub(super) fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
        _ => "tcp",
    }
}
