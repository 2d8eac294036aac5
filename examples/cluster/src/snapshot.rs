//! `luthier snapshot`: the state of a store as a file, and a new cluster from one.

use crate::{
    Outcome, admin_socket,
    args::{Restore, Snapshot},
    data_dir::{CLUSTER, DataDir, explain},
    datastore::Choice,
    member,
};
use futures::{StreamExt, stream};
use luthier::{
    env::Env,
    store::{Keys, RangeRequest, State},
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

/// A bump leaves half of the revisions that etcd's protocol can name.
const LAST_REVISION: u64 = 1 << 62;

pub(crate) async fn run(command: Snapshot) -> Outcome {
    match command {
        Snapshot::Save { file, data } => save(&data.data_dir, &file).await,
        Snapshot::Restore(args) => restore(&args).await,
        Snapshot::Status { file } => {
            println!("{} is whole: {}", file.display(), summary(&load(&file)?));
            Ok(())
        }
    }
}

async fn save(dir: &Path, file: &Path) -> Outcome {
    let env = Env::real();
    if let Some(Choice::Etcd(etcd)) = Choice::recorded(dir)? {
        return Err(format!(
            "{} keeps its state in {etcd}: save that with `etcdctl snapshot save`, and keep a copy \
             of the folder pki",
            dir.display()
        ));
    }
    let stopped;
    let mut parts = if DataDir::user(dir).is_some() {
        admin_socket::snapshot(&env, dir).await?
    } else {
        stopped = member::remains(dir).await?;
        snapshot::write(&env, stream::iter(stopped.state.save().map(Ok))).boxed()
    };
    let failed = |e: io::Error| format!("{}: {e}", file.display());
    let whole = std::path::absolute(file).map_err(failed)?;
    let folder = whole.parent().unwrap_or(&whole);
    let mut partial = NamedTempFile::new_in(folder).map_err(failed)?;
    while let Some(part) = parts.next().await {
        partial
            .write_all(&part.map_err(|e| e.to_string())?)
            .map_err(failed)?;
    }
    partial.as_file().sync_all().map_err(failed)?;
    // by its checksum: loading it would need the memory of a second store
    let mut pieces = snapshot::read(BufReader::new(partial.reopen().map_err(failed)?));
    pieces
        .try_for_each(|piece| piece.map(drop))
        .map_err(|e| damaged(file, &e))?;
    partial.persist(file).map_err(|e| failed(e.error))?;
    File::open(folder)
        .and_then(|f| f.sync_all())
        .map_err(failed)?;
    println!("{} is saved", file.display());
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
        let most = LAST_REVISION.saturating_sub(state.status().revision.0);
        if args.bump_revision > most {
            return Err(format!("--bump-revision: at most {most}"));
        }
        state.skip(args.bump_revision);
    }
    let data = DataDir::open(&args.data.data_dir)?;
    let (store, keys) = (data.join("store"), data.join("pki"));
    if store.try_exists().map_err(|e| explain(&store, &e))? {
        return Err(format!(
            "{} exists: move it away, or choose another folder with --data-dir",
            store.display()
        ));
    }
    let objects = RangeRequest::new(Keys::prefix("/registry/core/")).with_limit(1);
    let of_a_master = state.range(&objects).is_ok_and(|found| found.count > 0);
    let summary = summary(&state);
    let _ = std::fs::remove_file(data.join(CLUSTER)); // it is a new one
    // a server would take half a store for a new one
    let half = data.join("store.restoring");
    let _ = std::fs::remove_dir_all(&half);
    let restored = RaftStore::restore(&Env::real(), &half, Options::default(), state).await;
    restored.map_err(|e| e.to_string())?;
    let moved =
        std::fs::rename(&half, &store).and_then(|()| File::open(&args.data.data_dir)?.sync_all());
    moved.map_err(|e| explain(&store, &e))?;
    Choice::Raft.record(&data)?;
    println!(
        "{} is the only member of a new cluster: {summary}",
        args.data.data_dir.display()
    );
    if of_a_master && !keys.exists() {
        println!(
            "Before a master starts there, copy the old cluster's keys to {}: it does not start without them.",
            keys.display()
        );
    }
    data.release();
    Ok(())
}

fn load(file: &Path) -> Outcome<State> {
    let opened = File::open(file).map_err(|e| format!("{}: {e}", file.display()))?;
    State::load(snapshot::read(BufReader::new(opened))).map_err(|e| damaged(file, &e))
}

fn damaged(file: &Path, error: &dyn Error) -> String {
    let why = error.source().unwrap_or(error);
    format!("{} is no whole snapshot: {why}", file.display())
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
