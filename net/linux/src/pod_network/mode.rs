//! The ways in which pods are connected to their node.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The kind of interface that a [`PodNetwork`](crate::PodNetwork) gives to pods.
///
/// | mode | forged sources | network policy | bandwidth limits | needs |
/// |---|---|---|---|---|
/// | `Ptp` | dropped | yes | yes | |
/// | `Bridge` | dropped | yes | yes | `nft`, the kernel module `br_netfilter` |
/// | `Macvlan` | possible | no | no | `nft`, a link that accepts further Ethernet addresses |
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Mode {
    /// A veth pair for each pod. The node routes every packet.
    #[default]
    Ptp,
    /// A veth pair for each pod, whose host end is a port of the node's bridge. IPv4 between the
    /// node's pods is switched; all else is routed. Broadcast and multicast other than ARP are
    /// dropped, because no network policy would apply to them.
    Bridge,
    /// A macvlan for each pod, on the link that has the node's address. Pods route through a
    /// macvlan of the node, so that Services work, but they are on that link and can bypass it.
    Macvlan,
    /// No interfaces: another plugin attaches the pods. The node forwards, masquerades, routes
    /// the service ranges and redirects DNS, and holds no address of the pod range.
    External,
}

impl Mode {
    /// Returns whether each pod has a veth, whose host end all its packets pass.
    pub(super) fn has_veths(self) -> bool {
        matches!(self, Self::Ptp | Self::Bridge)
    }

    /// Returns whether the node reaches all pods through its device.
    pub(super) fn shares_link(self) -> bool {
        matches!(self, Self::Bridge | Self::Macvlan)
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ptp => "ptp",
            Self::Bridge => "bridge",
            Self::Macvlan => "macvlan",
            Self::External => "external",
        })
    }
}
