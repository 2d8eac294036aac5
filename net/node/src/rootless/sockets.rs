//! The sockets with which a relay on one of the two networks reaches the other.

use super::loopback::Loopback;
use crate::{
    address::Latest,
    namespace::{Machine, in_node},
};
use async_trait::async_trait;
use ipnet::IpNet;
use luthier_net::{EndpointSockets, LocalSockets, Protocol};
use luthier_net_linux::NftPolicies;
use nix::sys::socket::{setsockopt, sockopt::Mark};
use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::AsFd,
    sync::Arc,
};
use tokio::net::TcpSocket;

/// Sockets in the node's network for its own endpoints, and on the machine's for all others.
#[derive(Debug)]
pub struct IntoNode {
    addresses: Latest<Vec<IpAddr>>,
    /// The cluster's pod ranges. Empty if they are unknown.
    pods: Vec<IpNet>,
}

impl IntoNode {
    /// Creates the sockets of a node with `addresses`, in a cluster with the pod ranges `pods`.
    pub fn new(addresses: Latest<Vec<IpAddr>>, pods: Vec<IpNet>) -> Self {
        Self { addresses, pods }
    }

    fn is_inside(&self, endpoint: IpAddr) -> bool {
        is_inside(endpoint, &self.pods, &self.addresses.get())
    }

    /// NetworkPolicies admit whatever the node sends. That must hold only for the machine's own
    /// clients, as on a node with root.
    fn mark<S: AsFd>(&self, socket: S, client: IpAddr) -> io::Result<S> {
        if !client.is_loopback() && !self.addresses.get().contains(&client) {
            setsockopt(&socket, Mark, &NftPolicies::RELAYED_MARK)?;
        }
        Ok(socket)
    }
}

#[async_trait]
impl EndpointSockets for IntoNode {
    async fn tcp(&self, client: IpAddr, endpoint: SocketAddr) -> io::Result<TcpSocket> {
        if !self.is_inside(endpoint.ip()) {
            return LocalSockets.tcp(client, endpoint).await;
        }
        let socket = in_node(async move { LocalSockets.tcp(client, endpoint).await });
        self.mark(socket.await?, client)
    }

    async fn udp(&self, client: IpAddr, endpoint: SocketAddr) -> io::Result<UdpSocket> {
        if !self.is_inside(endpoint.ip()) {
            return LocalSockets.udp(client, endpoint).await;
        }
        let socket = in_node(async move { LocalSockets.udp(client, endpoint).await });
        self.mark(socket.await?, client)
    }
}

/// Returns whether `endpoint` is reached in the node's network.
///
/// Loopback always is. While the node's address is on loopback, the API accepts any such endpoint,
/// and a published port would show a private port of the machine to everyone.
fn is_inside(endpoint: IpAddr, pods: &[IpNet], addresses: &[IpAddr]) -> bool {
    let canonical = endpoint.to_canonical();
    let is_local = canonical.is_loopback() || canonical.is_unspecified();
    let is_pod = pods.is_empty() || pods.iter().any(|range| range.contains(&endpoint));
    is_local || is_pod || addresses.contains(&endpoint)
}

/// Sockets on the machine's network.
#[derive(Debug)]
pub(super) struct OutOfNode {
    pub(super) machine: Machine,
    pub(super) loopback: Arc<Loopback>,
}

#[async_trait]
impl EndpointSockets for OutOfNode {
    async fn tcp(&self, client: IpAddr, endpoint: SocketAddr) -> io::Result<TcpSocket> {
        let loopback = self.loopback.clone();
        let create = async move {
            loopback.admit(Protocol::Tcp, endpoint).await?;
            LocalSockets.tcp(client, endpoint).await
        };
        self.machine.run(create).await
    }

    async fn udp(&self, client: IpAddr, endpoint: SocketAddr) -> io::Result<UdpSocket> {
        let loopback = self.loopback.clone();
        let create = async move {
            loopback.admit(Protocol::Udp, endpoint).await?;
            LocalSockets.udp(client, endpoint).await
        };
        self.machine.run(create).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_endpoint_leads_to_the_loopback_of_the_machine() {
        let pods = ["10.42.0.0/16".parse().unwrap()];
        let node = [IpAddr::from([192, 0, 2, 1])];
        let inside = |text: &str| is_inside(text.parse().unwrap(), &pods, &node);

        for local in [
            "127.0.0.1",
            "127.0.0.53",
            "::1",
            "::ffff:127.0.0.1",
            "0.0.0.0",
        ] {
            assert!(inside(local), "{local}");
        }
        assert!(inside("10.42.0.2") && inside("192.0.2.1"));
        assert!(!inside("192.0.2.2"));
    }
}
