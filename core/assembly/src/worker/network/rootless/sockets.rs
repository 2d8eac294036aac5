//! The sockets with which a relay on one of the two networks reaches the other.

use crate::{
    machine::latest::Latest,
    rootless::{Machine, in_node},
};
use async_trait::async_trait;
use luthier_net::{EndpointSockets, LocalSockets};
use luthier_net_linux::NftPolicies;
use nix::sys::socket::{setsockopt, sockopt::Mark};
use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::AsFd,
};
use tokio::net::TcpSocket;

/// Sockets in the node's network, for a node with these addresses.
#[derive(Debug)]
pub(super) struct IntoNode(pub(super) Latest<Vec<IpAddr>>);

impl IntoNode {
    /// NetworkPolicies admit whatever the node sends. That must hold only for the machine's own
    /// clients, as on a node with root.
    fn mark<S: AsFd>(&self, socket: S, client: IpAddr) -> io::Result<S> {
        if !client.is_loopback() && !self.0.get().contains(&client) {
            setsockopt(&socket, Mark, &NftPolicies::RELAYED_MARK)?;
        }
        Ok(socket)
    }
}

#[async_trait]
impl EndpointSockets for IntoNode {
    async fn tcp(&self, client: IpAddr, endpoint: SocketAddr) -> io::Result<TcpSocket> {
        let socket = in_node(async move { LocalSockets.tcp(client, endpoint).await });
        self.mark(socket.await?, client)
    }

    async fn udp(&self, client: IpAddr, endpoint: SocketAddr) -> io::Result<UdpSocket> {
        let socket = in_node(async move { LocalSockets.udp(client, endpoint).await });
        self.mark(socket.await?, client)
    }
}

/// Sockets on the machine's network.
#[derive(Debug)]
pub(super) struct OutOfNode(pub(super) Machine);

#[async_trait]
impl EndpointSockets for OutOfNode {
    async fn tcp(&self, client: IpAddr, endpoint: SocketAddr) -> io::Result<TcpSocket> {
        let create = async move { LocalSockets.tcp(client, endpoint).await };
        self.0.run(create).await
    }

    async fn udp(&self, client: IpAddr, endpoint: SocketAddr) -> io::Result<UdpSocket> {
        let create = async move { LocalSockets.udp(client, endpoint).await };
        self.0.run(create).await
    }
}
