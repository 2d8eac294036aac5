//! The addresses and ports that belong to a node's pods.

use crate::{agent::Agent, spec::host_ports};
use luthier_net::Protocol;
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// A kubelet's own knowledge of its pods' addresses, for code that connects to them on behalf of
/// others. A pod's status, which others can write, plays no part.
#[derive(Clone, Debug)]
pub struct LocalPods(pub(super) Arc<Agent>);

impl LocalPods {
    /// Returns whether the pod runs on this node, with `ip` among its addresses. A pod on the host's
    /// network has the node's.
    pub async fn has_address(&self, namespace: &str, name: &str, ip: IpAddr) -> bool {
        let Some(pod) = self.0.pods.get(namespace, name, None) else {
            return false;
        };
        let found = self.0.dialer().locate(&pod).await;
        found.is_ok_and(|(_, addresses)| addresses.contains(&ip))
    }

    /// Returns whether `address` is one of the node's, with a TCP port that a pod declares as its
    /// `hostPort`.
    pub fn has_host_port(&self, address: SocketAddr) -> bool {
        let pods = self.0.pods.active();
        let mut ports = pods.iter().flat_map(|pod| host_ports(pod));
        self.0.addresses.get().contains(&address.ip())
            && ports.any(|port| {
                port.protocol == Protocol::Tcp
                    && port.host == address.port()
                    && port.address.is_none_or(|ip| ip == address.ip())
            })
    }
}
