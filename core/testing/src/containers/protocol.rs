//! The messages and sockets between a test and its node. Both ends are the same program.
//!
//! Unix sockets in the node's directory connect them, so no other user can. The test opens a
//! connection to the agent for each [`Request`], which gets one [`Response`]. A message is JSON
//! after its length.

use super::node_images::Source;
use crate::NodeOptions;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Taint;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    fmt,
    fs::File,
    io,
    net::SocketAddr,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};

/// The socket on which the agent accepts requests.
pub(super) const AGENT_SOCKET: &str = "agent.sock";
/// The socket on which the test serves the API to the agent, in plain HTTP.
pub(super) const NODE_API_SOCKET: &str = "node-api.sock";
/// The standard error of the agent.
pub(super) const LOG_FILE: &str = "node.log";
const MAX_MESSAGE_BYTES: u32 = 256 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Starts the node, which runs until this connection closes. It is the first request.
    Start(Box<Settings>),
    /// Adds images. The response has their names.
    Load(Source),
    /// Turns the connection into one to the kubelet's API.
    Kubelet,
    /// Turns the connection into a TCP connection from the node.
    Connect(SocketAddr),
}

pub(super) type Response<T = ()> = Result<T, RemoteError>;

/// An error of the agent or the keeper. Only its message reaches the test.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RemoteError(String);

impl RemoteError {
    pub(super) fn new(error: impl fmt::Display) -> Self {
        Self(error.to_string())
    }
}

impl fmt::Display for RemoteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for RemoteError {}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Settings {
    pub(super) name: String,
    pub(super) labels: Vec<(String, String)>,
    pub(super) taints: Vec<Taint>,
    pub(super) capacity: Vec<(String, String)>,
    pub(super) authority_pem: String,
    /// The address at which the test serves the API to pods.
    pub(super) api: SocketAddr,
    pub(super) services: IpNet,
    pub(super) max_cache_bytes: u64,
    pub(super) registries_file: Option<PathBuf>,
    /// The images that the test has loaded before a restart.
    pub(super) images: Vec<Source>,
}

impl Settings {
    pub(super) fn node(&self) -> NodeOptions {
        NodeOptions {
            name: self.name.clone(),
            labels: self.labels.clone(),
            taints: self.taints.clone(),
            capacity: self.capacity.clone(),
        }
    }
}

/// The node's directory.
#[derive(Debug)]
pub(super) struct NodeDir {
    pub(super) path: PathBuf,
    pub(super) file: File,
}

impl NodeDir {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self {
            file: File::open(path)?,
            path: path.to_owned(),
        })
    }

    /// Returns a path of the socket `name` that is short enough for an address (unix(7)).
    pub(super) fn socket(&self, name: &str) -> PathBuf {
        format!("/proc/self/fd/{}/{name}", self.file.as_raw_fd()).into()
    }

    /// Listens on the socket `name`, in place of an earlier listener.
    pub(super) fn listen(&self, name: &str) -> io::Result<std::os::unix::net::UnixListener> {
        luthier_fstree::remove(self.path.join(name))?;
        let listener = std::os::unix::net::UnixListener::bind(self.socket(name))?;
        listener.set_nonblocking(true)?;
        Ok(listener)
    }
}

pub(super) async fn send(to: &mut UnixStream, message: &(impl Serialize + Sync)) -> io::Result<()> {
    let body = serde_json::to_vec(message)?;
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    to.write_u32(checked(length)?).await?;
    to.write_all(&body).await
}

pub(super) async fn receive<T: DeserializeOwned>(from: &mut UnixStream) -> io::Result<T> {
    let mut body = vec![0; checked(from.read_u32().await?)? as usize];
    from.read_exact(&mut body).await?;
    Ok(serde_json::from_slice(&body)?)
}

fn checked(length: u32) -> io::Result<u32> {
    if length > MAX_MESSAGE_BYTES {
        let why = "it is too large; add large files with `with_copy` in place of `with_file`";
        return Err(io::Error::other(why));
    }
    Ok(length)
}
