//! The socket by which the owner of a data directory reaches its running store, in etcd's protocol.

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
    io,
    os::{fd::AsRawFd, unix::fs::PermissionsExt},
    path::Path,
    sync::Arc,
};
use tokio::net::UnixListener;

/// In the data directory, for its owner alone.
const FOLDER: &str = "admin";

/// Serves the store until it stops.
pub(crate) fn serve(env: &Env, data: &DataDir, store: Arc<RaftStore>) -> Outcome {
    let folder = data.join(FOLDER);
    let listener = listen(&folder).map_err(|e| explain(&folder, &e))?;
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
    let options = ClientOptions::new([format!("unix://{}", socket(&folder))]);
    let failed = |e| {
        format!(
            "the store in {} gives no snapshot: {e}. Without a majority, stop it and save again",
            dir.display()
        )
    };
    let store = EtcdStore::connect(env, options).await.map_err(failed)?;
    store.save().await.map_err(failed)
}

fn listen(folder: &Path) -> io::Result<UnixListener> {
    fs::create_dir_all(folder)?;
    let folder = File::open(folder)?;
    folder.set_permissions(Permissions::from_mode(0o700))?;
    let _ = fs::remove_file(socket(&folder)); // of an earlier run; if it stays, binding says so
    UnixListener::bind(socket(&folder))
}

/// By way of the open folder: a socket's path has 108 bytes at most, and a data directory may lie deeper.
fn socket(folder: &File) -> String {
    format!("/proc/self/fd/{}/etcd.sock", folder.as_raw_fd())
}
