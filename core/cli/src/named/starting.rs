//! The mark of a server whose start is not complete: a lock on its log, which also ends with a kill.
//!
//! The API responds before the node has started, and the Node's status is then that of the last run.

use crate::catalog::Cluster;
use std::fs::{File, TryLockError};

/// Marks the server as starting until the file is dropped. Call it before the API listens.
pub(crate) fn mark(cluster: &Cluster) -> Option<File> {
    let log = File::options()
        .append(true)
        .create(true)
        .open(cluster.log());
    log.and_then(|log| log.lock().map(|()| log))
        .inspect_err(|why| warn!("cannot lock {}: {why}", cluster.log().display()))
        .ok()
}

pub(super) fn is_marked(cluster: &Cluster) -> bool {
    File::open(cluster.log())
        .is_ok_and(|log| matches!(log.try_lock_shared(), Err(TryLockError::WouldBlock)))
}
