//! The Raft store in a data directory.

use crate::{
    DataDir, Error, ErrorKind,
    data_dir::{CLUSTER_ID_FILE, explain, recorded_cluster, write_atomically},
};
use luthier_env::{Env, RealDisk, error_chain};
use luthier_store::{self as store, Limits, MemberRefusal};
use luthier_store_raft::{Network, Options, RaftStore};
use std::sync::Arc;

/// The quota of a server's store, unless the builder sets another.
pub(super) const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

/// History limit in a cluster with several servers. Watches on a server that was disconnected
/// resume only if the history still covers the gap.
const REPLICATED_HISTORY_BYTES: u64 = 128 << 20;

/// Returns the store's limits. No client compacts a server's store, so history is capped at a
/// quarter of the quota and cannot raise the NOSPACE alarm by itself.
pub(super) fn limits(quota: Option<u64>, replicated: bool) -> Limits {
    let limits = Limits::default();
    let history = match replicated {
        true => REPLICATED_HISTORY_BYTES,
        false => limits.history,
    };
    match quota {
        Some(bytes) => limits
            .with_quota(bytes)
            .with_history(history.min(bytes / 4)),
        None => limits.with_history(history),
    }
}

/// Opens the Raft store in `data`, checks its cluster ID and serves it on the admin socket.
pub(crate) async fn open(
    env: &Env,
    data: &DataDir,
    mut options: Options,
    network: Option<Network>,
) -> Result<Arc<RaftStore>, Error> {
    let (dir, record) = (data.join("store"), data.join(CLUSTER_ID_FILE));
    if data.has_store() {
        options.cluster = recorded_cluster(&record);
    } else {
        // A new store gets a new cluster ID, or that of the cluster it joins.
        let _ = std::fs::remove_file(&record);
    }
    let opened = match network {
        None => RaftStore::open(env, &dir, options).await,
        Some(network) => {
            let disk = RealDisk::new(&dir).map_err(|e| explain(&dir, &e))?;
            RaftStore::open_member(env, Arc::new(disk), options, network).await
        }
    };
    let store = Arc::new(opened.map_err(|e| {
        Error::worded(ErrorKind::Store, |w| {
            let remedy = match e.kind() {
                store::ErrorKind::Foreign if options.cluster.is_some() => format!(
                    ". If the whole store was replaced on purpose, remove {}",
                    record.display()
                ),
                store::ErrorKind::Member(MemberRefusal::Removed) => format!(
                    ". To rejoin, move {} away and start with {}; without them, this member \
                     starts a new cluster",
                    dir.display(),
                    w.pick(
                        "`join` and the token of a new invitation",
                        "the flags that `luthier member add` or `etcdctl member add` prints"
                    )
                ),
                _ => String::new(),
            };
            format!("cannot open the store: {}{remedy}", error_chain(&e))
        })
    })?);
    if let Err(why) = write_atomically(&record, &format!("{:x}\n", store.cluster())) {
        // Not fatal: on a full disk, only a running store can free space.
        tracing::error!("cannot save the cluster ID, which detects a swapped store: {why}");
    }
    if let Err(why) = crate::admin::socket::serve(env, data, store.clone()) {
        // Not fatal: some file systems do not support Unix sockets.
        tracing::error!("no admin socket, so snapshots require a stopped store: {why}");
    }
    Ok(store)
}
