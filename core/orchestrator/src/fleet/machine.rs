//! The directory and the sockets of a server, an agent or a client.

use super::error::{Error, ErrorKind, Result};
use async_trait::async_trait;
use futures::{StreamExt, stream::BoxStream};
use luthier_env::{Disk, Env, RealDisk};
use luthier_membership::Folder;
use luthier_store_raft::{TcpTransport, Tls, Transport};
use std::{
    fmt::Debug,
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream, lookup_host},
};

/// The place where a server, an agent or a client runs: an [`Env`], a directory and sockets.
///
/// A program that takes its `Machine` as an argument also runs in the simulator, on those of
/// `SimulatedMachines` (feature `simulated`).
#[derive(Clone, Debug)]
pub struct Machine {
    pub(super) env: Env,
    pub(super) platform: Arc<dyn Platform>,
}

impl Machine {
    /// Returns this machine. It needs a tokio runtime with I/O.
    ///
    /// A server keeps its state in the folders `server` and `store` of `directory`, and an agent in
    /// `agent` and `probes`. They are created when needed. A client stores nothing.
    pub fn real(env: &Env, directory: impl Into<PathBuf>) -> Self {
        let platform = Real {
            env: env.clone(),
            directory: directory.into(),
        };
        Self {
            env: env.clone(),
            platform: Arc::new(platform),
        }
    }

    /// Returns the machine's clock, tasks and health checks.
    pub fn env(&self) -> &Env {
        &self.env
    }

    pub(super) fn disk(&self, folder: &'static str) -> Result<Arc<dyn Disk>> {
        let disk = self.platform.disk(folder);
        disk.map_err(|e| Error::new(ErrorKind::Failed, "open", format!("the folder {folder}"), e))
    }

    /// Locks the folder with the identity of a server or an agent.
    pub(super) fn folder(&self, name: &'static str) -> Result<Folder> {
        let folder = match self.platform.directory() {
            Some(directory) => Folder::at(&self.env, &directory.join(name), name, "fleet"),
            None => Folder::open(&self.env, self.disk(name)?, name, "fleet"),
        };
        folder.map_err(Error::membership)
    }
}

/// The port for the messages of Raft.
#[async_trait]
pub(super) trait PeerPort: Transport {
    /// Returns once the port is free again.
    async fn close(&self) {}
}

#[async_trait]
impl PeerPort for TcpTransport {
    async fn close(&self) {
        TcpTransport::close(self).await;
    }
}

pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

pub(super) type Socket = Box<dyn Duplex>;
pub(super) type Listener = BoxStream<'static, io::Result<Socket>>;

/// All that differs between a real machine and a simulated one.
#[async_trait]
pub(super) trait Platform: Debug + Send + Sync {
    /// Returns the parent of the folders, if they are on the file system.
    fn directory(&self) -> Option<&Path> {
        None
    }
    fn disk(&self, folder: &'static str) -> io::Result<Arc<dyn Disk>>;
    /// Returns whether an address belongs to an interface, so that binding another can serve it.
    fn has_interfaces(&self) -> bool {
        false
    }
    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>>;
    async fn listen(&self, address: SocketAddr) -> io::Result<Listener>;
    async fn connect(&self, address: SocketAddr) -> io::Result<Socket>;
    /// Listens for the messages of Raft.
    async fn peers(&self, address: SocketAddr, tls: Tls) -> io::Result<Arc<dyn PeerPort>>;
}

#[derive(Debug)]
struct Real {
    env: Env,
    directory: PathBuf,
}

#[async_trait]
impl Platform for Real {
    fn directory(&self) -> Option<&Path> {
        Some(&self.directory)
    }

    fn has_interfaces(&self) -> bool {
        true
    }

    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        Ok(lookup_host((host, port)).await?.collect())
    }

    fn disk(&self, folder: &'static str) -> io::Result<Arc<dyn Disk>> {
        let path = self.directory.join(folder);
        let named = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
        Ok(Arc::new(RealDisk::new(&path).map_err(named)?))
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Listener> {
        let listener = TcpListener::bind(address).await?;
        let sockets = futures::stream::poll_fn(move |cx| {
            let accepted = listener.poll_accept(cx);
            accepted.map(|accepted| Some(accepted.and_then(|(stream, _)| socket(stream))))
        });
        Ok(sockets.boxed())
    }

    async fn connect(&self, address: SocketAddr) -> io::Result<Socket> {
        socket(TcpStream::connect(address).await?)
    }

    async fn peers(&self, address: SocketAddr, tls: Tls) -> io::Result<Arc<dyn PeerPort>> {
        let transport = TcpTransport::bind_with_thread(&self.env, address, tls).await?;
        Ok(transport as Arc<dyn PeerPort>)
    }
}

fn socket(stream: TcpStream) -> io::Result<Socket> {
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}
