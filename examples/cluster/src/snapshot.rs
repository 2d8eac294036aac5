//! `luthier snapshot`: saves, verifies and restores snapshots of the store.

use crate::{
    Outcome, admin_socket,
    args::{Restore, Snapshot},
    data_dir::{CLUSTER_ID_FILE, DataDir, explain},
    datastore::Choice,
    member,
};
use futures::{StreamExt, stream};
use luthier::{
    core::error_chain,
    env::Env,
    store::{KeyRange, RangeRequest, State},
};
use luthier_store_etcd::snapshot;
use luthier_store_raft::{Options, RaftStore};
use std::{
    error::Error,
    fs::File,
    io::{self, BufReader, Write},
    path::Path,
};
use tempfile::NamedTempFile;

/// Highest revision after `--bump-revision`: half of the range of etcd's signed 64-bit revisions.
const MAX_BUMPED_REVISION: u64 = 1 << 62;

pub(crate) async fn run(command: Snapshot) -> Outcome {
    match command {
        Snapshot::Save { file, data } => save(&data.data_dir, &file).await,
        Snapshot::Restore(args) => restore(&args).await,
        Snapshot::Status { file } => {
            println!("{} is intact: {}", file.display(), summary(&load(&file)?));
            Ok(())
        }
    }
}

async fn save(dir: &Path, file: &Path) -> Outcome {
    let env = Env::real();
    if let Some(Choice::Etcd(etcd)) = Choice::recorded(dir)? {
        return Err(format!(
            "{} keeps its state in {etcd}: use `etcdctl snapshot save`, and back up the pki \
             directory",
            dir.display()
        ));
    }
    let stopped;
    let mut parts = if DataDir::lock_holder(dir).is_some() {
        admin_socket::snapshot(&env, dir).await?
    } else {
        stopped = member::read_stopped_store(dir).await?;
        snapshot::write(&env, stream::iter(stopped.state.save().map(Ok))).boxed()
    };
    let failed = |e: io::Error| format!("{}: {e}", file.display());
    let absolute = std::path::absolute(file).map_err(failed)?;
    let directory = absolute.parent().unwrap_or(&absolute);
    let mut partial = NamedTempFile::new_in(directory).map_err(failed)?;
    while let Some(part) = parts.next().await {
        partial
            .write_all(&part.map_err(|e| error_chain(&e))?)
            .map_err(failed)?;
    }
    partial.as_file().sync_all().map_err(failed)?;
    // Verify only the checksum: loading the snapshot would take as much memory as a second store.
    let mut chunks = snapshot::read(BufReader::new(partial.reopen().map_err(failed)?));
    chunks
        .try_for_each(|chunk| chunk.map(drop))
        .map_err(|e| corrupt(file, &e))?;
    partial.persist(file).map_err(|e| failed(e.error))?;
    File::open(directory)
        .and_then(|f| f.sync_all())
        .map_err(failed)?;
    println!("saved the snapshot to {}", file.display());
    let keys = dir.join("pki");
    if keys.exists() {
        println!(
            "Keep a copy of {} too: Secrets cannot be read without it.",
            keys.display()
        );
    }
    Ok(())
}

async fn restore(args: &Restore) -> Outcome {
    let mut state = load(&args.file)?;
    if args.bump_revision > 0 {
        let max = MAX_BUMPED_REVISION.saturating_sub(state.status().revision.0);
        if args.bump_revision > max {
            return Err(format!(
                "--bump-revision is too large: expected at most {max}"
            ));
        }
        state.skip(args.bump_revision);
    }
    let data = DataDir::open(&args.data.data_dir)?;
    let (store, keys) = (data.join("store"), data.join("pki"));
    if store.try_exists().map_err(|e| explain(&store, &e))? {
        return Err(format!(
            "{} exists: move it away, or choose another directory with --data-dir",
            store.display()
        ));
    }
    let objects = RangeRequest::new(KeyRange::prefix("/registry/core/")).with_limit(1);
    let has_api_objects = state.range(&objects).is_ok_and(|found| found.count > 0);
    let summary = summary(&state);
    let _ = std::fs::remove_file(data.join(CLUSTER_ID_FILE)); // the cluster gets a new ID
    // Restore under another name first: a server would treat a partial store as a new one.
    let staging = data.join("store.restoring");
    let _ = std::fs::remove_dir_all(&staging);
    let restored = RaftStore::restore(&Env::real(), &staging, Options::default(), state).await;
    restored.map_err(|e| error_chain(&e))?;
    let moved = std::fs::rename(&staging, &store)
        .and_then(|()| File::open(&args.data.data_dir)?.sync_all());
    moved.map_err(|e| explain(&store, &e))?;
    Choice::Raft.record(&data)?;
    println!(
        "{} is the only member of a new cluster: {summary}",
        args.data.data_dir.display()
    );
    if has_api_objects && !keys.exists() {
        println!(
            "Before starting a server, copy the old cluster's keys to {}: it cannot start \
             without them.",
            keys.display()
        );
    }
    data.release();
    Ok(())
}

fn load(file: &Path) -> Outcome<State> {
    let opened = File::open(file).map_err(|e| format!("{}: {e}", file.display()))?;
    State::load(snapshot::read(BufReader::new(opened))).map_err(|e| corrupt(file, &e))
}

fn corrupt(file: &Path, error: &dyn Error) -> String {
    let why = error.source().unwrap_or(error);
    format!("snapshot {} is truncated or corrupt: {why}", file.display())
}

fn summary(state: &State) -> String {
    let status = state.status();
    let alarm = if status.no_space {
        ", alarm NOSPACE"
    } else {
        ""
    };
    format!(
        "revision {}, compacted to {}, {} keys, {} bytes{alarm}",
        status.revision, status.compacted, status.keys, status.bytes
    )
}
