//! Unix sockets for the owner of a data directory. One serves the store over the etcd API; the
//! other asks the server to open its peer port.

use crate::{
    Outcome,
    data_dir::{DataDir, explain},
};
use luthier::{
    core::error_chain,
    env::{Cancel, Env},
    store::{Backup, BackupStream},
};
use luthier_store_etcd::{ClientOptions, EtcdServer, EtcdStore, Member, ServerOptions};
use luthier_store_raft::RaftStore;
use std::{
    fs::{self, File, Permissions},
    os::{fd::AsRawFd, unix::fs::PermissionsExt},
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
};

/// Subdirectory of the data directory that holds the sockets. Its mode is 0700.
const DIRECTORY: &str = "admin";
const STORE_SOCKET: &str = "etcd.sock";
const PEERS_SOCKET: &str = "peers.sock";
/// The success response on [`PEERS_SOCKET`].
const OPEN: &str = "open";

/// Serves the store until it stops.
pub(crate) fn serve(env: &Env, data: &DataDir, store: Arc<RaftStore>) -> Outcome {
    let listener = listen(data, STORE_SOCKET)?;
    let options = ServerOptions::default()
        .with_cluster(store.cluster())
        .with_member(Member::new(store.member(), "default"));
    let server = EtcdServer::new(env, store.clone(), options);
    let serving = async move {
        luthier::env::select! {
            _ = store.stopped() => {}
            () = server.serve_unix(listener, Cancel::new()) => {}
        }
    };
    env.spawn("admin socket", serving).detach();
    Ok(())
}

/// Streams a snapshot from the store that is running in `dir`.
pub(crate) async fn snapshot(env: &Env, dir: &Path) -> Outcome<BackupStream> {
    let path = dir.join(DIRECTORY);
    let directory = File::open(&path).map_err(|e| explain(&path, &e))?;
    let options = ClientOptions::new([format!("unix://{}", socket(&directory, STORE_SOCKET))]);
    let failed = |e: luthier::store::Error| {
        let e = error_chain(&e);
        format!(
            "cannot take a snapshot of the store in {}: {e}. If it has lost quorum, stop it and \
             save again",
            dir.display()
        )
    };
    let store = EtcdStore::connect(env, options).await.map_err(failed)?;
    store.save().await.map_err(failed)
}

/// A listener for requests to open the peer port. Each connection is one request; the response is
/// [`OPEN`] or an error message.
pub(crate) struct PeerRequests(UnixListener);

/// A pending request to open the peer port.
pub(crate) struct PeerRequest(UnixStream);

impl PeerRequests {
    pub(crate) fn listen(data: &DataDir) -> Outcome<Self> {
        listen(data, PEERS_SOCKET).map(Self)
    }

    /// Accepts the next request. Returns `None` once `stop` is cancelled.
    pub(crate) async fn next(&self, env: &Env, stop: &Cancel) -> Option<PeerRequest> {
        loop {
            luthier::env::select! {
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
    pub(crate) async fn respond(mut self, outcome: Outcome) {
        let response = outcome.err().unwrap_or_else(|| OPEN.to_owned());
        let _ = self.0.write_all(response.as_bytes()).await;
    }
}

/// Asks the server running in `dir` to open its peer port. Returns `None` if it does not respond.
pub(crate) async fn request_peers(dir: &Path) -> Option<Outcome> {
    let directory = File::open(dir.join(DIRECTORY)).ok()?;
    let mut stream = UnixStream::connect(socket(&directory, PEERS_SOCKET))
        .await
        .ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok()?;
    match &response[..] {
        "" => None,
        OPEN => Some(Ok(())),
        _ => Some(Err(response)),
    }
}

fn listen(data: &DataDir, name: &str) -> Outcome<UnixListener> {
    let path = data.join(DIRECTORY);
    let bind = || {
        fs::create_dir_all(&path)?;
        let directory = File::open(&path)?;
        directory.set_permissions(Permissions::from_mode(0o700))?;
        // Remove the socket of an earlier run. If that fails, `bind` reports the error.
        let _ = fs::remove_file(socket(&directory, name));
        UnixListener::bind(socket(&directory, name))
    };
    bind().map_err(|e| explain(&path, &e))
}

/// Returns a socket path through the directory's file descriptor, because socket paths are limited
/// to 108 bytes and the data directory's path may be longer.
fn socket(directory: &File, name: &str) -> String {
    format!("/proc/self/fd/{}/{name}", directory.as_raw_fd())
}

#[cfg(test)]
mod tests;
