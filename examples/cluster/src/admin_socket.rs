//! The sockets by which the owner of a data directory reaches what runs there: the store, in etcd's protocol, and the master, to have it
//! listen for others.

use crate::{
    Outcome,
    data_dir::{DataDir, explain},
};
use luthier::{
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

/// In the data directory, for its owner alone.
const FOLDER: &str = "admin";
const STORE: &str = "etcd.sock";
const PEERS: &str = "peers.sock";
/// The answer at [`PEERS`] that is no error.
const OPEN: &str = "open";

/// Serves the store until it stops.
pub(crate) fn serve(env: &Env, data: &DataDir, store: Arc<RaftStore>) -> Outcome {
    let listener = listen(data, STORE)?;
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

/// The bytes of a snapshot file, from the store that runs in `dir`.
pub(crate) async fn snapshot(env: &Env, dir: &Path) -> Outcome<BackupStream> {
    let path = dir.join(FOLDER);
    let folder = File::open(&path).map_err(|e| explain(&path, &e))?;
    let options = ClientOptions::new([format!("unix://{}", socket(&folder, STORE))]);
    let failed = |e| {
        format!(
            "the store in {} gives no snapshot: {e}. Without a majority, stop it and save again",
            dir.display()
        )
    };
    let store = EtcdStore::connect(env, options).await.map_err(failed)?;
    store.save().await.map_err(failed)
}

/// Requests that a master listen for others. Each is a connection, which is answered with [`OPEN`] or the words of an error.
pub(crate) struct PeerRequests(UnixListener);

/// One of them, until it is answered.
pub(crate) struct PeerRequest(UnixStream);

impl PeerRequests {
    pub(crate) fn listen(data: &DataDir) -> Outcome<Self> {
        listen(data, PEERS).map(Self)
    }

    /// `None` after `stop`.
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
    pub(crate) async fn answer(mut self, outcome: Outcome) {
        let words = outcome.err().unwrap_or_else(|| OPEN.to_owned());
        let _ = self.0.write_all(words.as_bytes()).await;
    }
}

/// Has the master that runs in `dir` listen for others. `None`: no master answers there.
pub(crate) async fn request_peers(dir: &Path) -> Option<Outcome> {
    let folder = File::open(dir.join(FOLDER)).ok()?;
    let mut stream = UnixStream::connect(socket(&folder, PEERS)).await.ok()?;
    let mut words = String::new();
    stream.read_to_string(&mut words).await.ok()?;
    match &words[..] {
        "" => None,
        OPEN => Some(Ok(())),
        _ => Some(Err(words)),
    }
}

fn listen(data: &DataDir, name: &str) -> Outcome<UnixListener> {
    let path = data.join(FOLDER);
    let bind = || {
        fs::create_dir_all(&path)?;
        let folder = File::open(&path)?;
        folder.set_permissions(Permissions::from_mode(0o700))?;
        let _ = fs::remove_file(socket(&folder, name)); // of an earlier run; if it stays, binding says so
        UnixListener::bind(socket(&folder, name))
    };
    bind().map_err(|e| explain(&path, &e))
}

/// By way of the open folder: a socket's path has 108 bytes at most, and a data directory may lie deeper.
fn socket(folder: &File, name: &str) -> String {
    format!("/proc/self/fd/{}/{name}", folder.as_raw_fd())
}
