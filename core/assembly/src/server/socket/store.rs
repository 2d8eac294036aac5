//! The socket that serves the store over the etcd API.

use super::{DIRECTORY, STORE_SOCKET, listen, socket};
use crate::{DataDir, Error, ErrorKind, data_dir::explain, server::served::Resources};
use luthier_env::{Cancel, Env, error_chain};
use luthier_store::{Backup, BackupStream, Store};
use luthier_store_etcd::{ClientOptions, EtcdServer, EtcdStore, Member, ServerOptions};
use luthier_store_raft::RaftStore;
use std::{fs::File, path::Path, sync::Arc};

/// Serves the store until it stops.
pub(crate) fn serve(env: &Env, data: &DataDir, store: Arc<RaftStore>) -> Result<(), Error> {
    let listener = listen(data, STORE_SOCKET)?;
    let options = ServerOptions::default()
        .with_cluster(store.cluster())
        .with_member(Member::new(store.member(), "default"));
    let server = EtcdServer::new(env, store.clone(), options);
    let serving = async move {
        luthier_env::select! {
            _ = store.stopped() => {}
            () = server.serve_unix(listener, Cancel::new()) => {}
        }
    };
    env.spawn("admin socket", serving).detach();
    Ok(())
}

/// Serves a store that has no members until the server stops, so that a snapshot needs no password.
pub(crate) fn serve_shared(
    env: &Env,
    data: &DataDir,
    store: Arc<dyn Store>,
    resources: &Resources,
) {
    match listen(data, STORE_SOCKET) {
        Ok(listener) => {
            let server = EtcdServer::new(env, store, ServerOptions::default());
            let serving = async move { server.serve_unix(listener, Cancel::new()).await };
            resources.spawn(env, "admin socket", serving);
        }
        // Not fatal: some file systems do not support Unix sockets.
        Err(why) => error!("no admin socket, so snapshots need the database's URL: {why}"),
    }
}

/// Streams a snapshot from the store that is running in `dir`.
pub(crate) async fn snapshot(env: &Env, dir: &Path) -> Result<BackupStream, Error> {
    let path = dir.join(DIRECTORY);
    let directory = File::open(&path).map_err(|e| explain(&path, &e))?;
    let options = ClientOptions::new([format!("unix://{}", socket(&directory, STORE_SOCKET))]);
    let failed = |e: luthier_store::Error| {
        let text = format!(
            "cannot take a snapshot of the store in {}: {}. If it has lost quorum, stop it and \
             save again",
            dir.display(),
            error_chain(&e)
        );
        Error::message(ErrorKind::Snapshot, text)
    };
    let store = EtcdStore::connect(env, options).await.map_err(failed)?;
    store.save().await.map_err(failed)
}
