//! Verification and recovery of a stopped server's store.

use super::failed;
use crate::{
    Error, ErrorKind,
    data_dir::{CLUSTER_ID_FILE, recorded_cluster},
};
use luthier_env::Env;
use luthier_store_raft::{DataDirReport, RaftStore};
use std::path::Path;

/// Reads and verifies the whole store in a stopped server's data directory. Changes nothing.
///
/// # Errors
/// Fails if the store is missing, in use or corrupt, or belongs to another cluster than the rest of
/// the directory.
pub async fn check(env: &Env, dir: impl AsRef<Path>) -> Result<DataDirReport, Error> {
    const OP: &str = "check";
    let dir = dir.as_ref();
    let (store, record) = (dir.join("store"), dir.join(CLUSTER_ID_FILE));
    let invalid = |text: String| Err(Error::message(ErrorKind::DataDir, text).with_op(OP));
    if !store.is_dir() {
        return invalid(format!(
            "{} is not a server's data directory",
            dir.display()
        ));
    }
    let found = RaftStore::read(env, store).await;
    let found = found.map_err(failed(ErrorKind::Store, OP))?;
    match recorded_cluster(&record).filter(|own| *own != found.cluster) {
        None => Ok(found),
        Some(own) => invalid(format!(
            "the store in {} belongs to another cluster: {:x}, not {own:x}. If the whole store was \
             replaced on purpose, remove {}",
            dir.display(),
            found.cluster,
            record.display()
        )),
    }
}

/// Makes a stopped server the only member of its cluster, after quorum is lost for good. Returns
/// the state that the server will start with.
///
/// # Caveats
/// Every revision that only the other servers have is lost, so choose the server whose [`check`]
/// reports the greatest [`last`](DataDirReport::last). The revision jumps ahead, which makes
/// clients relist.
///
/// # Errors
/// Fails like [`check`], or if the store cannot be written.
pub async fn recover(env: &Env, dir: impl AsRef<Path>) -> Result<DataDirReport, Error> {
    const OP: &str = "recover";
    let dir = dir.as_ref();
    drop(check(env, dir).await.map_err(|e| e.with_op(OP))?);
    let recovered = RaftStore::recover(env, dir.join("store")).await;
    recovered.map_err(failed(ErrorKind::Store, OP))
}
