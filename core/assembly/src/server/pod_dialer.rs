//! The connections of an API server to pods, where its process has a node without root.

use crate::rootless::{self, in_node};
use async_trait::async_trait;
use ipnet::IpNet;
use luthier_apiserver::nodes::{NodeAddress, NodeDialer, NodeStream, TlsDialer};
use luthier_net::{EndpointSockets, LocalSockets};
use std::{io, net::SocketAddr};
use tokio::net::TcpStream;

/// A dialer that finds pods in the node's network namespace, if this process has entered any.
#[derive(Debug)]
pub(crate) struct PodDialer {
    pub(crate) kubelets: TlsDialer,
    /// The ranges of pods and Services.
    pub(crate) ranges: Vec<IpNet>,
}

#[async_trait]
impl NodeDialer for PodDialer {
    async fn dial(&self, node: &NodeAddress) -> io::Result<NodeStream> {
        self.kubelets.dial(node).await
    }

    async fn dial_pod(&self, address: SocketAddr) -> Option<io::Result<NodeStream>> {
        if !rootless::is_active() {
            return None;
        }
        let connected = self.connect(address).await;
        let stream = connected.and_then(|stream| stream.set_nodelay(true).map(|()| stream));
        Some(stream.map(|stream| Box::new(stream) as NodeStream))
    }
}

impl PodDialer {
    async fn connect(&self, address: SocketAddr) -> io::Result<TcpStream> {
        if self
            .ranges
            .iter()
            .any(|range| range.contains(&address.ip()))
        {
            return connect_in_node(address).await;
        }

        // The node's address is in both networks: a `host:` program has it on the machine's, and a
        // container with hostNetwork in the node's.
        match TcpStream::connect(address).await {
            Err(refusal) if refusal.kind() == io::ErrorKind::ConnectionRefused => {
                connect_in_node(address).await.map_err(|_| refusal)
            }
            connected => connected,
        }
    }
}

async fn connect_in_node(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = in_node(async move { LocalSockets.tcp(address.ip(), address).await });
    socket.await?.connect(address).await
}
