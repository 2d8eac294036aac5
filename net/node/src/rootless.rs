//! The joints between the machine's network and that of a node without root.
//!
//! Such a node has its whole network in [a namespace](crate::namespace) that no packet of another
//! machine enters. [`Relays`] carry single ports in and out, and an [`Egress`] leads from pods to
//! other machines.

mod egress;
mod loopback;
mod plugin;
mod relays;
mod sockets;

pub use egress::Egress;
pub use plugin::plugin_in_node;
pub use relays::Relays;
pub use sockets::IntoNode;

use luthier_net::{HostPort, Protocol};
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

/// The target of each listening port.
pub type Forwards = BTreeMap<(Protocol, SocketAddr), SocketAddr>;

/// Returns the relays for a host port of the pod at `pod`, on a node with the addresses `own`.
pub fn host_port_forwards(port: &HostPort, pod: IpAddr, own: &[IpAddr]) -> Forwards {
    let mut addresses = match port.address.filter(|ip| !ip.is_unspecified()) {
        Some(given) => vec![given],
        None if pod.is_ipv4() => vec![Ipv4Addr::UNSPECIFIED.into()],
        // The wildcard of IPv6 would take the port of IPv4 too.
        None => own.to_vec(),
    };
    addresses.retain(|ip| ip.is_ipv4() == pod.is_ipv4());

    let target = SocketAddr::new(pod, port.workload);
    let forward = |ip| ((port.protocol, SocketAddr::new(ip, port.host)), target);
    addresses.into_iter().map(forward).collect()
}
