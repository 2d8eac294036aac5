//! The connections that a server may ask of a node: to its kubelet and its own pods, and no other.

use luthier_kubelet::{Kubelet, LocalPods};
use luthier_tunnel::{Destination, DialError, Duplex};
use std::net::{IpAddr, SocketAddr};
use tokio::net::TcpStream;

/// The services of this node.
#[derive(Clone)]
pub(super) struct Local {
    /// The kubelet's own port, so that it authenticates the server as on a direct connection.
    kubelet: Option<SocketAddr>,
    pods: LocalPods,
}

impl Local {
    /// `address` is one at which the kubelet listens.
    pub(super) fn new(kubelet: &Kubelet, address: IpAddr) -> Self {
        Self {
            kubelet: kubelet.port().map(|port| SocketAddr::new(address, port)),
            pods: kubelet.local_pods(),
        }
    }

    pub(super) async fn connect(self, to: Destination) -> Result<Box<dyn Duplex>, DialError> {
        let address = self.allowed_address(to).await;
        let connected = TcpStream::connect(address.ok_or(DialError::NotAllowed)?).await;
        let stream = connected.and_then(|stream| stream.set_nodelay(true).map(|()| stream));
        match stream {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(DialError::Failed(error.to_string())),
        }
    }

    async fn allowed_address(&self, to: Destination) -> Option<SocketAddr> {
        match to {
            Destination::Kubelet => self.kubelet,
            Destination::Pod {
                namespace,
                name,
                address,
            } => {
                let is_own = self.pods.has_address(&namespace, &name, address.ip());
                is_own.await.then_some(address)
            }
            Destination::HostPort(address) => self.pods.has_host_port(address).then_some(address),
            _ => None,
        }
    }
}
