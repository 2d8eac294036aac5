//! The source of the sockets with which a proxy reaches its endpoints.

use async_trait::async_trait;
use std::{
    fmt::Debug,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};
use tokio::net::TcpSocket;

/// A source of sockets for connections to endpoints, such as another network namespace.
///
/// Each socket is for the IP family of `endpoint`, and is not connected.
#[async_trait]
pub trait EndpointSockets: Debug + Send + Sync + 'static {
    /// Creates the socket for a connection of `client`.
    async fn tcp(&self, client: IpAddr, endpoint: SocketAddr) -> io::Result<TcpSocket>;

    /// Creates the socket for the datagrams of `client`. It may be bound to the wildcard address.
    async fn udp(&self, client: IpAddr, endpoint: SocketAddr) -> io::Result<UdpSocket>;
}

/// The sockets of the network namespace of the thread that polls the call.
#[derive(Copy, Clone, Debug)]
pub struct LocalSockets;

#[async_trait]
impl EndpointSockets for LocalSockets {
    async fn tcp(&self, _: IpAddr, endpoint: SocketAddr) -> io::Result<TcpSocket> {
        match endpoint {
            SocketAddr::V4(_) => TcpSocket::new_v4(),
            SocketAddr::V6(_) => TcpSocket::new_v6(),
        }
    }

    async fn udp(&self, _: IpAddr, endpoint: SocketAddr) -> io::Result<UdpSocket> {
        let any = match endpoint {
            SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        };
        UdpSocket::bind((any, 0))
    }
}
