//! Saves a snapshot of the store to a file, and lists such files.

use crate::{
    DataDir, Error, ErrorKind,
    server::{
        datastore::Choice,
        socket,
        store::{check, failed},
    },
    terms::SAVE_BACKUP,
};
use futures::{StreamExt, stream};
use luthier_env::{AtomicFile, Env, WallTime, message};
use luthier_membership::{self as membership, write_snapshot};
use luthier_store::{BackupStream, State};
use luthier_store_recovery::snapshot;
use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

/// A file that [`Snapshot::list`](crate::admin::Snapshot::list) has found. Its content is not
/// verified.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotFile {
    /// The path of the file.
    pub path: PathBuf,
    /// Its size.
    pub bytes: u64,
    /// The time at which it was written.
    pub saved_at: WallTime,
}

pub(crate) async fn save(env: &Env, dir: &Path, file: &Path) -> Result<(), Error> {
    let choice = Choice::recorded(dir)?;
    if let Some(Choice::Etcd(etcd)) = &choice {
        let text = message!(
            "{} keeps its state in {etcd}: use `etcdctl snapshot save`, and {SAVE_BACKUP} for the \
             pki directory",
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
    let parts = match &choice {
        // The socket's own error speaks of etcd's protocol, and of a quorum.
        Some(Choice::Postgres(database)) if DataDir::is_locked(dir) => {
            socket::snapshot(env, dir).await.map_err(|_| {
                let dir = dir.display();
                let text =
                    format!("the server in {dir} sends no snapshot: it may not reach {database}");
                Error::message(ErrorKind::Snapshot, text)
            })?
        }
        _ if DataDir::is_locked(dir) => socket::snapshot(env, dir).await?,
        Some(Choice::Postgres(database)) => parts_of(env, &database.read(env).await?),
        _ => parts_of(env, &check(env, dir).await?.state),
    };
    write(env, parts, file).await
}

pub(crate) fn parts_of(env: &Env, state: &State) -> BackupStream {
    snapshot::write(env, stream::iter(state.save().map(Ok))).boxed()
}

/// Replaces `file` once `parts` are written, synced and verified.
pub(crate) async fn write(env: &Env, parts: BackupStream, file: &Path) -> Result<(), Error> {
    let unwritable = |e: io::Error| file_error(file, &e);
    // Named after the snapshot, so that retention recognizes what a killed process has left.
    let partial = AtomicFile::create_unique(file).map_err(unwritable)?;
    let handle = partial.as_file().try_clone().map_err(unwritable)?;
    let written = write_snapshot(env, parts, Box::new(handle)).await;
    written.map_err(|e| match e.kind() {
        membership::ErrorKind::Damaged => corrupt(file, &*e.into_source()),
        membership::ErrorKind::Failed => unwritable(io::Error::other(e.into_source())),
        _ => Error::caused(ErrorKind::Snapshot, &*e.into_source()),
    })?;

    let committed = env.blocking(move || partial.commit()).await;
    committed
        .map_err(failed(ErrorKind::Snapshot, "save"))?
        .map_err(unwritable)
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

/// Lists the snapshots in `directory`, the oldest first. Blocks.
pub(crate) fn list(directory: &Path) -> Result<Vec<SnapshotFile>, Error> {
    let unreadable = |e: io::Error| file_error(directory, &e).with_op("list");
    let entries = match fs::read_dir(directory) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(unreadable)?,
    };

    let mut all = Vec::new();
    for entry in entries {
        all.extend(describe(entry.map_err(unreadable)?.path()));
    }
    all.sort_by(|a, b| (a.saved_at, &a.path).cmp(&(b.saved_at, &b.path)));
    Ok(all)
}

/// Returns `None` unless `path` has the name of a scheduled snapshot, or begins as a snapshot does.
fn describe(path: PathBuf) -> Option<SnapshotFile> {
    let name = path.file_name()?.to_string_lossy();
    let metadata = fs::metadata(&path).ok()?;
    if name.starts_with('.') || !metadata.is_file() {
        return None;
    }
    let has_magic = || File::open(&path).is_ok_and(snapshot::has_magic);
    if !name.starts_with("etcd-snapshot-") && !has_magic() {
        return None;
    }

    let since_epoch = metadata.modified().ok()?.duration_since(UNIX_EPOCH);
    let nanos = u64::try_from(since_epoch.unwrap_or_default().as_nanos());
    Some(SnapshotFile {
        bytes: metadata.len(),
        saved_at: WallTime(nanos.unwrap_or(u64::MAX)),
        path,
    })
}
