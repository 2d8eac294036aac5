//! Verification and recovery of a stopped server's store.

use crate::{
    Error,
    data_dir::{check_replaceable, check_unshared, write_atomically},
    remote::guard::POSITION_FILE,
    server::{
        identity::RESTORED_FILE,
        store::{check, offline_error},
    },
};
use luthier_env::Env;
use luthier_macros::compiled_once;
use luthier_store_raft::{DataDirReport, RaftStore};
use std::path::Path;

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
#[compiled_once]
pub async fn recover(env: &Env, dir: impl AsRef<Path>) -> Result<DataDirReport, Error> {
    const OP: &str = "recover";
    let dir = dir.as_ref();
    check_unshared(dir).map_err(|e| e.with_op(OP))?;
    let marker = dir.join(RESTORED_FILE);
    check_replaceable(&marker).map_err(|e| e.with_op(OP))?;
    drop(check(env, dir).await.map_err(|e| e.with_op(OP))?);
    let recovered = RaftStore::recover(env, dir.join("store")).await;
    let recovered = recovered.map_err(|e| offline_error(dir, &e).with_op(OP))?;

    // Soon after a restore, the jump is too small to show agents that revisions were given up.
    if dir.join(POSITION_FILE).exists() && !marker.exists() {
        write_atomically(&marker, "").map_err(|e| e.with_op(OP))?;
    }
    Ok(recovered)
}
