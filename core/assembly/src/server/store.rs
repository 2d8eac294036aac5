//! The Raft store in a data directory.

use super::datastore::Choice;
use crate::{
    DataDir, Error, ErrorKind,
    data_dir::{CLUSTER_ID_FILE, explain, recorded_cluster, remove_file, write_atomically},
    terms::{JOIN_BY_INVITATION, REJOIN, RESTORE, STOP_SERVER, shell_word},
};
use luthier_env::{Env, Message, RealDisk, error_chain, message};
use luthier_macros::compiled_once;
use luthier_membership::{StoreEvidence, StorePlan};
use luthier_store::{self as store, Limits, MemberRefusal};
use luthier_store_raft::{DataDirReport, Network, Options, RaftStore};
use std::{path::Path, sync::Arc};

/// The quota of a server's store, unless the builder sets another.
pub(crate) const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

/// History limit in a cluster with several servers. Watches on a server that was disconnected
/// resume only if the history still covers the gap.
const REPLICATED_HISTORY_BYTES: u64 = 128 << 20;

/// Returns the store's limits. No client compacts a server's store, so history is capped at a
/// quarter of the quota and cannot raise the NOSPACE alarm by itself.
pub(crate) fn limits(quota: Option<u64>, replicated: bool) -> Limits {
    let limits = crate::compaction::own_store_limits();
    let history = if replicated {
        REPLICATED_HISTORY_BYTES
    } else {
        limits.history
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
    let mut evidence = StoreEvidence::default();
    evidence.has_store = data.has_store();
    evidence.remembers_cluster = record.exists();
    evidence.joins_others = network.as_ref().is_some_and(Network::joins_others);
    match evidence.plan() {
        Ok(StorePlan::Open) => options.cluster = recorded_cluster(&record),
        // The cluster that it joins may have got a new ID in a restore.
        Ok(_) => remove_file(&record)?,
        Err(_) => {
            let message = message!(
                "the store in {} is missing or incomplete, but this data directory remembers a \
                 cluster. {}. To start an empty store, remove {}",
                dir.display(),
                remedy(data.path()),
                record.display()
            );
            return Err(Error::message(ErrorKind::Store, message));
        }
    }

    let opened = match network {
        None => RaftStore::open(env, &dir, options).await,
        Some(network) => {
            let disk = RealDisk::new(&dir).map_err(|e| explain(&dir, &e))?;
            RaftStore::open_member(env, Arc::new(disk), options, network).await
        }
    };
    let store = Arc::new(opened.map_err(|e| {
        let advice = match e.kind() {
            store::ErrorKind::Foreign if options.cluster.is_some() => message!(
                ". If the whole store was replaced on purpose, remove {}",
                record.display()
            ),
            store::ErrorKind::Member(MemberRefusal::Removed) => message!(
                ". To rejoin, move {} away and start with {REJOIN}",
                dir.display()
            ),
            store::ErrorKind::Corrupt => message!(". {}", remedy(data.path())),
            store::ErrorKind::Foreign => message!(". {}", remedy(data.path())),
            store::ErrorKind::Unsupported => ". Run the release that wrote it".into(),
            _ => Message::default(),
        };
        let message = message!("cannot open the store: {}{advice}", error_chain(&e));
        Error::message(ErrorKind::Store, message)
    })?);
    if let Err(why) = write_atomically(&record, &format!("{:x}\n", store.cluster())) {
        // Not fatal: on a full disk, only a running store can free space.
        error!("cannot save the cluster ID, which detects a swapped store: {why}");
    }
    if let Err(why) = crate::server::socket::serve(env, data, store.clone()) {
        // Not fatal: some file systems do not support Unix sockets.
        error!("no admin socket, so snapshots require a stopped store: {why}");
    }
    Ok(store)
}

/// Takes a sole server's stopped store past the revisions that it has lost, unless it is foreign.
pub(crate) async fn skip_lost_revisions(env: &Env, dir: &Path) -> Result<(), Error> {
    check(env, dir).await?;
    let disk = RealDisk::new(dir.join("store")).map_err(|e| explain(dir, &e))?;
    let skipped = RaftStore::skip_lost_revisions(env, Arc::new(disk)).await;
    skipped.map_err(|e| offline_error(dir, &e))
}

/// Returns the sentences that follow the report of a damaged or lost store in `dir`.
pub(super) fn remedy(dir: &Path) -> Message {
    let join = message!("start with {JOIN_BY_INVITATION}");
    let restore = RESTORE.with(dir.display()).with(shell_word(dir));
    let store = dir.join("store");
    let first = if store.exists() {
        format!("To recover, move {} away. ", store.display())
    } else {
        String::new()
    };
    message!("{first}If the cluster has other servers, {join}. Otherwise, {restore}")
}

/// Converts a failure to read or recover the store in the data directory `dir`.
pub(crate) fn offline_error(dir: &Path, cause: &store::Error) -> Error {
    let message = match cause.kind() {
        store::ErrorKind::InUse => {
            let pid = DataDir::lock_holder(dir);
            let holder = pid.map_or("another process".to_owned(), |pid| format!("process {pid}"));
            message!(
                "the store in {} is in use by {holder}: {STOP_SERVER}",
                dir.display()
            )
        }
        store::ErrorKind::Corrupt => message!("{}. {}", error_chain(cause), remedy(dir)),
        _ => Message::from_error(cause),
    };
    Error::message(ErrorKind::Store, message)
}

/// Returns a function that converts the cause of a failure of the operation `op`.
pub(crate) fn failed<E: std::error::Error>(
    kind: ErrorKind,
    op: &'static str,
) -> impl Fn(E) -> Error + Copy {
    move |cause| Error::caused(kind, &cause).with_op(op)
}

/// Reads and verifies the whole store in a stopped server's data directory. Changes nothing.
///
/// # Errors
/// Fails if the store is missing, in use or corrupt, or belongs to another cluster than the rest of
/// the directory.
#[compiled_once]
pub async fn check(env: &Env, dir: impl AsRef<Path>) -> Result<DataDirReport, Error> {
    const OP: &str = "check";
    let dir = dir.as_ref();
    let (store, record) = (dir.join("store"), dir.join(CLUSTER_ID_FILE));
    let invalid = |text: String| Err(Error::message(ErrorKind::DataDir, text).with_op(OP));
    let elsewhere = match Choice::recorded(dir) {
        Ok(Some(Choice::Custom)) => Some("an application's own store".to_owned()),
        Ok(Some(Choice::Postgres(database))) => Some(database.to_string()),
        _ => None,
    };
    if let Some(place) = elsewhere {
        return invalid(format!("{} keeps its state in {place}", dir.display()));
    }
    if !store.join("identity").exists() && DataDir::has_own(dir, CLUSTER_ID_FILE) {
        let store = store.display();
        let message = format!(
            "the store in {store} is missing or incomplete. {}",
            remedy(dir)
        );
        let lost = Error::message(ErrorKind::DataDir, message);
        return Err(lost.with_op(OP));
    }
    if !store.is_dir() {
        return invalid(format!(
            "{} is not a server's data directory",
            dir.display()
        ));
    }
    let found = RaftStore::read(env, store).await;
    let found = found.map_err(|e| offline_error(dir, &e).with_op(OP))?;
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
