//! Unix sockets for the owner of a data directory. One serves the store over the etcd API, one asks
//! the server to open its peer port, and one manages the key for Secrets.

mod secrets;
#[cfg(feature = "etcd")]
mod store;

pub(crate) use secrets::{SecretsCommand, SecretsRequests};
#[cfg(feature = "etcd")]
pub(crate) use store::{serve, serve_shared, snapshot};

use crate::{
    DataDir, Error, ErrorKind,
    data_dir::{check_replaceable, explain},
};
use luthier_env::{Cancel, Env, error_chain};
use serde::{Deserialize, Serialize};
use std::{
    fs::{self, File, Permissions},
    os::{
        fd::AsRawFd,
        unix::fs::{FileTypeExt, PermissionsExt},
    },
    path::Path,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixSocket, UnixStream},
};

/// Subdirectory of the data directory that holds the sockets. Only their owner may connect.
const DIRECTORY: &str = "admin";
const BACKLOG_CONNECTIONS: u32 = 128;
#[cfg(any(test, feature = "etcd"))]
const STORE_SOCKET: &str = "etcd.sock";
const PEERS_SOCKET: &str = "peers.sock";
/// The success response on [`PEERS_SOCKET`].
const OPEN: &str = "open";

/// Does nothing: the store's socket needs the etcd protocol.
#[cfg(not(feature = "etcd"))]
pub(crate) fn serve(
    _: &Env,
    _: &DataDir,
    _: std::sync::Arc<luthier_store_raft::RaftStore>,
) -> Result<(), Error> {
    Ok(())
}

/// A listener for requests to open the peer port. Each connection is one request; the response is
/// [`OPEN`] or an error message.
pub(crate) struct PeerRequests(UnixListener);

/// A pending request to open the peer port.
pub(crate) struct PeerRequest(UnixStream);

impl PeerRequests {
    pub(crate) fn listen(data: &DataDir) -> Result<Self, Error> {
        listen(data, PEERS_SOCKET).map(Self)
    }

    /// Accepts the next request. Returns `None` once `stop` is cancelled.
    pub(crate) async fn next(&self, env: &Env, stop: &Cancel) -> Option<PeerRequest> {
        loop {
            luthier_env::select! {
                () = stop.cancelled() => return None,
                accepted = self.0.accept() => match accepted {
                    Ok((stream, _)) => return Some(PeerRequest(stream)),
                    Err(_) => env.sleep(Duration::from_millis(50)).await, // out of file descriptors
                },
            }
        }
    }
}

impl PeerRequest {
    pub(crate) async fn respond(mut self, outcome: Result<(), Error>) {
        let response = outcome.map_or_else(|e| error_chain(&e), |()| OPEN.to_owned());
        let _ = self.0.write_all(response.as_bytes()).await;
    }
}

/// Asks the server running in `dir` to open its peer port. Returns `None` if it does not respond.
pub(crate) async fn request_peers(dir: &Path) -> Option<Result<(), Error>> {
    let directory = File::open(dir.join(DIRECTORY)).ok()?;
    let mut stream = UnixStream::connect(socket(&directory, PEERS_SOCKET))
        .await
        .ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok()?;
    match &response[..] {
        "" => None,
        OPEN => Some(Ok(())),
        _ => Some(Err(Error::message(ErrorKind::Listen, response))),
    }
}

fn listen(data: &DataDir, name: &str) -> Result<UnixListener, Error> {
    let path = data.join(DIRECTORY);
    if cfg!(not(target_os = "linux")) {
        let why = "a server with a data directory needs Linux, for its admin socket";
        return Err(Error::message(ErrorKind::DataDir, why));
    }
    check_replaceable(&path.join(name))?;
    let bind = || {
        fs::create_dir_all(&path)?;
        let directory = File::open(&path)?;
        // A directory that has the user's files too keeps its mode.
        let mut types = fs::read_dir(&path)?
            .flatten()
            .flat_map(|entry| entry.file_type());
        if types.all(|found| found.is_socket()) {
            directory.set_permissions(Permissions::from_mode(0o700))?;
        }

        // Remove the socket of an earlier run. If that fails, `bind` reports the error.
        let _ = fs::remove_file(socket(&directory, name));
        let bound = UnixSocket::new_stream()?;
        bound.bind(socket(&directory, name))?;
        fs::set_permissions(socket(&directory, name), Permissions::from_mode(0o600))?;
        bound.listen(BACKLOG_CONNECTIONS)
    };
    bind().map_err(|e| explain(&path, &e))
}

/// Returns a socket path through the directory's file descriptor, because socket paths are limited
/// to 108 bytes and the data directory's path may be longer.
fn socket(directory: &File, name: &str) -> String {
    format!("/proc/self/fd/{}/{name}", directory.as_raw_fd())
}

/// The stored Secrets, counted by the key that encrypts them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct EncryptionStatus {
    /// The ID of the key for new writes.
    pub active_key: String,
    /// The number of Secrets under the active key.
    pub current: usize,
    /// The number of Secrets under an earlier key, or in plaintext.
    pub stale: usize,
    /// The number of Secrets that the server cannot decrypt. A rotation leaves them unchanged.
    pub unreadable: usize,
}

#[cfg(test)]
mod tests;
