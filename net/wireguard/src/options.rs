//! The settings of a node, and the names, ports and sizes that follow from them.

use ipnet::IpNet;
use luthier_net_linux::NodeId;
use serde::{Deserialize, Serialize};
use std::{fmt, net::IpAddr, ops::RangeInclusive, path::PathBuf, time::Duration};

/// The UDP port of the mesh unless another is set, as in flannel.
pub const DEFAULT_PORT: u16 = 51820;

/// The two ports above a node's own are used inside the tunnel.
pub(crate) const PORTS: RangeInclusive<u16> = 1..=u16::MAX - 2;
pub(crate) const ETHERNET_MTU_BYTES: u32 = 1500;
/// The outer IP and UDP headers, and WireGuard's header and tag.
const IPV4_OVERHEAD_BYTES: u32 = 60;
const IPV6_OVERHEAD_BYTES: u32 = 80;
const MIN_IPV4_MTU_BYTES: u32 = 576;
const MIN_IPV6_MTU_BYTES: u32 = 1280;
/// A relayed packet, with both sets of headers, must fit in a UDP datagram.
const MAX_MTU_BYTES: u32 = 65_000;
/// WireGuard pads a packet to a multiple of this.
pub(crate) const PADDING_BYTES: usize = 16;
const DEFAULT_KEY_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);
const DEFAULT_PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PROBE_INTERVALS: RangeInclusive<Duration> =
    Duration::from_millis(50)..=Duration::from_secs(60);

/// An implementation of the WireGuard protocol. Nodes with different ones work together.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Implementation {
    /// The module of Linux 5.6 and later. Traffic goes on while the process is down.
    Kernel,
    /// boringtun in this process, over `/dev/net/tun`.
    Userspace,
}

impl fmt::Display for Implementation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Kernel => "kernel",
            Self::Userspace => "userspace",
        })
    }
}

/// The settings of a [`WireGuard`](crate::WireGuard) overlay.
#[derive(Clone, Debug)]
pub struct WireGuardOptions {
    pub(crate) id: NodeId,
    pub(crate) directory: PathBuf,
    pub(crate) cluster: Vec<IpNet>,
    pub(crate) port: u16,
    pub(crate) external_addresses: Vec<IpAddr>,
    pub(crate) mtu: Option<u32>,
    pub(crate) implementation: Option<Implementation>,
    pub(crate) key_lifetime: Option<Duration>,
    pub(crate) is_relaying: bool,
    pub(crate) routes_node_addresses: bool,
    pub(crate) probe_interval: Duration,
}

impl WireGuardOptions {
    /// Creates the settings of the node `id`, which keeps its private key in `directory`. `cluster`
    /// has the ranges from which all nodes get their pod ranges.
    pub fn new(id: NodeId, directory: impl Into<PathBuf>, cluster: Vec<IpNet>) -> Self {
        Self {
            id,
            directory: directory.into(),
            cluster: cluster.iter().map(IpNet::trunc).collect(),
            port: DEFAULT_PORT,
            external_addresses: vec![],
            mtu: None,
            implementation: None,
            key_lifetime: Some(DEFAULT_KEY_LIFETIME),
            is_relaying: true,
            routes_node_addresses: true,
            probe_interval: DEFAULT_PROBE_INTERVAL,
        }
    }

    /// Sets the UDP port, for both IP families. The node also binds the next two, which only the
    /// tunnel reaches. Nodes may have different ports.
    pub fn with_port(mut self, port: u16) -> Self {
        self.port = port;
        self
    }

    /// Sets addresses that lead to the node's port from other networks, as with one-to-one NAT.
    /// Peers try them after the node's own.
    pub fn with_external_addresses(mut self, addresses: Vec<IpAddr>) -> Self {
        self.external_addresses = addresses;
        self
    }

    /// Sets the MTU inside the tunnel, in bytes. The default is that of the node's link less 80.
    pub fn with_mtu(mut self, mtu: u32) -> Self {
        self.mtu = Some(mtu);
        self
    }

    /// Requires one implementation. The default is the kernel's if it has one.
    pub fn with_implementation(mut self, implementation: Implementation) -> Self {
        self.implementation = Some(implementation);
        self
    }

    /// Sets the age at which the key is replaced, or with `None` never. The default is 30 days.
    pub fn with_key_lifetime(mut self, lifetime: Option<Duration>) -> Self {
        self.key_lifetime = lifetime;
        self
    }

    /// Sets whether the node relays between peers that cannot reach each other. The default is
    /// `true`.
    pub fn with_relaying(mut self, is_relaying: bool) -> Self {
        self.is_relaying = is_relaying;
        self
    }

    /// Sets whether pods reach the peers' own addresses through the tunnel. The default is `true`.
    ///
    /// With `false` those packets leave in the clear, and a peer cannot draw the packets for an
    /// address to itself by listing it.
    pub fn with_routed_node_addresses(mut self, is_routed: bool) -> Self {
        self.routes_node_addresses = is_routed;
        self
    }

    /// Sets the time between two probes of a peer, from 50 ms to a minute. A path is given up after
    /// 1.8 times that without a response. The default is 5 seconds.
    pub fn with_probe_interval(mut self, interval: Duration) -> Self {
        self.probe_interval = interval;
        self
    }

    /// Returns why no node can have these settings, if that is so.
    pub(crate) fn refusal(&self) -> Option<String> {
        let mtus = self.min_mtu()..=MAX_MTU_BYTES;
        if self.cluster.is_empty() {
            Some("the cluster needs at least one pod range".into())
        } else if !PORTS.contains(&self.port) {
            Some(format!("the port {} must be in {PORTS:?}", self.port))
        } else if let Some(mtu) = self.mtu.filter(|mtu| !mtus.contains(mtu)) {
            Some(format!("the MTU {mtu} must be in {mtus:?}"))
        } else if !PROBE_INTERVALS.contains(&self.probe_interval) {
            Some(format!("the probe interval must be in {PROBE_INTERVALS:?}"))
        } else {
            None
        }
    }

    /// Returns the MTU inside the tunnel. It leaves room for IPv6 outside, to which a peer may
    /// roam.
    pub(crate) fn tunnel_mtu(&self, underlay: u32) -> u32 {
        let fitting = underlay.saturating_sub(IPV6_OVERHEAD_BYTES);
        let fitting = fitting.clamp(self.min_mtu(), MAX_MTU_BYTES);
        self.mtu.unwrap_or(fitting)
    }

    /// Returns the size of the largest packet that passes a relay without being fragmented.
    pub(crate) fn relayed_mtu(&self, tunnel_mtu: u32) -> u32 {
        let overhead = if self.cluster.iter().any(|range| range.addr().is_ipv4()) {
            IPV4_OVERHEAD_BYTES
        } else {
            IPV6_OVERHEAD_BYTES
        };
        let room = tunnel_mtu.saturating_sub(overhead);
        room - room % PADDING_BYTES as u32
    }

    fn min_mtu(&self) -> u32 {
        if self.cluster.iter().any(|range| range.addr().is_ipv6()) {
            MIN_IPV6_MTU_BYTES
        } else {
            MIN_IPV4_MTU_BYTES
        }
    }
}

/// One of a node's two WireGuard interfaces.
///
/// WireGuard knows one endpoint for each peer. With a session of its own, the direct path can be
/// tried while traffic takes a relay.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// Sends to the peer's own endpoint.
    Direct,
    /// Sends to a port of a relay, through the direct interface.
    Relayed,
}

impl Lane {
    pub(crate) const ALL: [Self; 2] = [Self::Direct, Self::Relayed];

    pub(crate) fn interface(self, id: NodeId) -> String {
        match self {
            Self::Direct => format!("lwg{id}"),
            Self::Relayed => format!("lwr{id}"),
        }
    }

    /// Returns the interface's UDP port on a node that has `mesh_port`.
    pub(crate) fn port(self, mesh_port: u16) -> u16 {
        match self {
            Self::Direct => mesh_port,
            Self::Relayed => mesh_port + 1,
        }
    }
}

/// Returns the UDP port of the probes on a node that has `mesh_port`.
pub(crate) fn probe_port(mesh_port: u16) -> u16 {
    mesh_port + 2
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(cluster: &str) -> WireGuardOptions {
        WireGuardOptions::new(NodeId::new(1), "", vec![cluster.parse().unwrap()])
    }

    #[test]
    fn mtu_leaves_room_for_the_headers_but_not_less_than_ipv6_needs() {
        let v4 = options("10.42.0.0/16");
        let v6 = options("fd42::/56");
        assert_eq!([1500, 1300].map(|link| v4.tunnel_mtu(link)), [1420, 1220]);
        assert_eq!([1500, 1300].map(|link| v6.tunnel_mtu(link)), [1420, 1280]);
        assert_eq!([v4.relayed_mtu(1420), v6.relayed_mtu(1420)], [1360, 1328]);
    }

    #[test]
    fn unusable_settings_are_refused_with_their_name() {
        let usable = options("fd42::/56");
        assert_eq!(usable.refusal(), None);
        for (options, name) in [
            (usable.clone().with_port(0), "port 0"),
            (usable.clone().with_port(65_534), "port 65534"),
            (usable.clone().with_mtu(1279), "MTU 1279"),
            (usable.with_probe_interval(Duration::ZERO), "probe interval"),
            (WireGuardOptions::new(NodeId::new(1), "", vec![]), "range"),
        ] {
            assert!(options.refusal().unwrap().contains(name), "{name}");
        }
    }
}
