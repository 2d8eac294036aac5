//! Connections from a sandbox's network namespace. They do not need the daemon.

use crate::{node::Node, sync::blocking};
use luthier_runtime::{Error, ErrorKind, Result, socket_in};
use std::net::{SocketAddr, TcpStream};

impl Node {
    pub(crate) async fn dial(&self, id: &str, address: SocketAddr) -> Result<TcpStream> {
        let error = |kind| Error::new(kind, "dial from", id);
        let sandbox = self.cache.sandbox(id).filter(|s| s.status.ready);
        let sandbox = sandbox.ok_or_else(|| error(ErrorKind::NotFound))?;
        let namespace = sandbox
            .network_namespace
            .filter(|_| self.shares_kernel(&sandbox.record.handler));
        if namespace.is_none() && !sandbox.record.uses_host_network() {
            return Err(error(ErrorKind::Unsupported(
                "connections from inside a pod of this handler".into(),
            )));
        }
        let connect = async {
            let Some(path) = namespace else {
                return tokio::net::TcpStream::connect(address).await?.into_std();
            };
            let socket = blocking(&self.env, move || socket_in(&path, address)).await?;
            socket.connect(address).await?.into_std()
        };
        connect.await.map_err(|e| Error::failed("dial from", id, e))
    }
}
