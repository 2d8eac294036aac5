//! The directory and the sockets of a server, an agent or a client.

use super::error::{Error, ErrorKind, Result};
use async_trait::async_trait;
use futures::{StreamExt, stream::BoxStream};
use luthier_env::{Disk, Env, RealDisk};
use luthier_membership::Folder;
use luthier_store_raft::{Options, TcpTransport, Tls, Transport};
use socket2::{SockRef, TcpKeepalive};
use std::{
    fmt::Debug,
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpSocket, TcpStream, lookup_host},
};

const BACKLOG_CONNECTIONS: u32 = 4096;
/// An HTTP response that is silent, such as a quiet log, has no other way to notice a vanished caller.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new().with_time(Duration::from_secs(60));

/// A server of version 1 counts the room of work with a policy as free, so it must not start on a
/// store that may have some. One of version 2 does so for kept places, leases, gangs and queues.
const SERVER_FOLDER_VERSION: u32 = 3;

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

    pub(super) fn server_folder(&self) -> Result<Folder> {
        Ok(self.folder("server")?.with_version(SERVER_FOLDER_VERSION))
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
/// The accepted sockets, each with the host that it comes from.
pub(super) type Listener = BoxStream<'static, io::Result<(Socket, String)>>;

/// All that differs between a real machine and a simulated one.
#[async_trait]
pub(super) trait Platform: Debug + Send + Sync {
    /// Returns the parent of the folders, if they are on the file system.
    fn directory(&self) -> Option<&Path> {
        None
    }
    fn disk(&self, folder: &'static str) -> io::Result<Arc<dyn Disk>>;
    /// Returns the settings of a Raft store that suit its disks.
    fn store_options(&self) -> Options {
        Options::default()
    }
    /// Returns whether an address belongs to an interface, so that binding another can serve it.
    fn has_interfaces(&self) -> bool {
        false
    }
    /// Returns whether `ip` is another machine's, from which this one's loopback cannot be reached.
    fn is_remote(&self, _ip: IpAddr) -> bool {
        false
    }
    /// Returns the limit on the open files and sockets of the process, if it is known.
    fn max_descriptors(&self) -> Option<usize> {
        None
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

    fn is_remote(&self, ip: IpAddr) -> bool {
        UdpSocket::bind((ip, 0)).is_err_and(|e| e.kind() == io::ErrorKind::AddrNotAvailable)
    }

    fn max_descriptors(&self) -> Option<usize> {
        luthier_env::max_open_files()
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
        let port = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        port.set_reuseaddr(cfg!(unix))?;
        port.bind(address)?;
        let listener = port.listen(BACKLOG_CONNECTIONS)?;

        let sockets = futures::stream::poll_fn(move |cx| {
            let accepted = std::task::ready!(listener.poll_accept(cx));
            let accepted = accepted.and_then(|(stream, from)| {
                SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
                Ok((socket(stream)?, from.ip().to_string()))
            });
            Some(accepted).into()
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
