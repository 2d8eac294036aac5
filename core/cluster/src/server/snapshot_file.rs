//! Saves a snapshot of the store to a file.

use crate::{
    DataDir, Error, ErrorKind,
    server::{
        datastore::Choice,
        socket,
        store::{check, failed},
    },
};
use futures::{StreamExt, stream};
use luthier_env::Env;
use luthier_store_etcd::snapshot;
use std::{
    fs::File,
    io::{self, BufReader, Write},
    path::Path,
};
use tempfile::NamedTempFile;

pub(crate) async fn save(env: &Env, dir: &Path, file: &Path) -> Result<(), Error> {
    let choice = Choice::recorded(dir)?;
    if let Some(Choice::Etcd(etcd)) = &choice {
        let text = format!(
            "{} keeps its state in {etcd}: use `etcdctl snapshot save`, and back up the pki \
             directory",
            dir.display()
        );
        return Err(Error::message(ErrorKind::Snapshot, text));
    }
    if choice == Some(Choice::Custom) {
        let text = format!(
            "{} keeps its state in an application's own store: back up that store, and the pki \
             directory",
            dir.display()
        );
        return Err(Error::message(ErrorKind::Snapshot, text));
    }
    let stopped;
    let mut parts = if DataDir::is_locked(dir) {
        socket::snapshot(env, dir).await?
    } else {
        stopped = check(env, dir).await?;
        snapshot::write(env, stream::iter(stopped.state.save().map(Ok))).boxed()
    };
    let unwritable = |e: io::Error| file_error(file, &e);
    let absolute = std::path::absolute(file).map_err(unwritable)?;
    let directory = absolute.parent().unwrap_or(&absolute).to_owned();
    // Named after the snapshot, so that retention recognizes what a killed process has left.
    let prefix = format!(".{}.", absolute.file_name().unwrap_or_default().display());
    let mut partial = NamedTempFile::with_prefix_in(prefix, &directory).map_err(unwritable)?;
    while let Some(part) = parts.next().await {
        let part = part.map_err(failed(ErrorKind::Snapshot, "save"))?;
        let written = env.blocking(move || partial.write_all(&part).map(|()| partial));
        let written = written.await.map_err(failed(ErrorKind::Snapshot, "save"))?;
        partial = written.map_err(unwritable)?;
    }
    let file = file.to_owned();
    let committed = env.blocking(move || commit(partial, &directory, &file));
    committed
        .await
        .map_err(failed(ErrorKind::Snapshot, "save"))?
}

/// Syncs and verifies `partial`, and renames it to `file` in `directory`.
fn commit(partial: NamedTempFile, directory: &Path, file: &Path) -> Result<(), Error> {
    let unwritable = |e: io::Error| file_error(file, &e);
    partial.as_file().sync_all().map_err(unwritable)?;
    // Verify only the checksum: loading the snapshot would take as much memory as a second store.
    let mut chunks = snapshot::read(BufReader::new(partial.reopen().map_err(unwritable)?));
    let verified = chunks.try_for_each(|chunk| chunk.map(drop));
    verified.map_err(|e| corrupt(file, &e))?;
    partial.persist(file).map_err(|e| unwritable(e.error))?;
    let synced = File::open(directory).and_then(|directory| directory.sync_all());
    synced.map_err(unwritable)
}

pub(crate) fn file_error(file: &Path, error: &io::Error) -> Error {
    Error::message(ErrorKind::Snapshot, format!("{}: {error}", file.display()))
}

pub(crate) fn corrupt(file: &Path, error: &dyn std::error::Error) -> Error {
    let why = error.source().unwrap_or(error);
    let text = format!(
        "snapshot {} is truncated or corrupt: {why}. Use another copy, or an earlier snapshot",
        file.display()
    );
    Error::message(ErrorKind::Snapshot, text)
}
