//! Empty files whose names state facts. Those in a store's folder move with the store, and can be
//! read without a quorum. The prefix of the names keeps a user's file from passing for one.

use crate::{Error, ErrorKind, Result};
use luthier_env::{Disk, Env};
use std::{io, sync::Arc};

/// In a store's folder, followed by the ID of the cluster that it belongs to.
pub(crate) const CLUSTER: &str = "luthier-cluster-";
/// In a store's folder: it was replaced on purpose, and its history does not record that yet.
pub(crate) const RESTORED: &str = "luthier-restored";
/// In a server's folder: its store had other members.
pub(crate) const PEERS: &str = "luthier-peers";
/// The start of the files that Raft creates when it first opens a store.
pub(crate) const LOG: &str = "log-";

/// Returns the rest of a file name that starts with `mark`. Only a hyphen is followed by any.
pub(crate) fn get(disk: &dyn Disk, mark: &str) -> Result<Option<String>> {
    let names = disk.list().map_err(|e| failed("look for", mark, e))?;
    let mut rests = names.iter().filter_map(|name| name.strip_prefix(mark));
    Ok(rests
        .find(|rest| rest.is_empty() || mark.ends_with('-'))
        .map(str::to_owned))
}

/// Durably makes [`get`] return `value`.
pub(crate) async fn set(
    env: &Env,
    disk: &Arc<dyn Disk>,
    mark: &'static str,
    value: Option<&str>,
) -> Result<()> {
    let old = get(&**disk, mark)?.map(|rest| format!("{mark}{rest}"));
    let new = value.map(|rest| format!("{mark}{rest}"));
    if old == new {
        return Ok(());
    }

    let disk = disk.clone();
    let written = env.blocking(move || {
        old.map_or(Ok(()), |name| disk.remove(&name))?;
        new.map_or(Ok(()), |name| disk.create(&name).map(drop))?;
        disk.sync()
    });
    let written = written
        .await
        .unwrap_or_else(|panic| Err(io::Error::other(panic)));
    written.map_err(|e| failed("write", mark, e))
}

fn failed(op: &'static str, mark: &str, cause: io::Error) -> Error {
    Error::new(
        ErrorKind::Failed,
        op,
        format!("the server's file {mark}*"),
        cause,
    )
}
