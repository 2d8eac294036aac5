//! Power loss on a single member, before each disk operation in turn.

use super::{Fallible, cluster::tiny};
use futures::future::join_all;
use luthier_env::{Disk, Env, MemoryDisk, Rng};
use luthier_store::{Result, Revision, Store, StoreExt};
use luthier_store_raft::RaftStore;
use std::{cell::Cell, io, sync::Arc};

/// Repeats `work` until the disk fails, then recovers, for each failure point.
///
/// `work` records the newest acknowledged revision. The recovered store must have that revision,
/// and each key at version 1. Returns a summary of each recovery.
async fn crash_during(
    work: impl AsyncFn(&RaftStore, u64, &Cell<Revision>) -> Result<()>,
) -> Fallible<Vec<Recovered>> {
    let mut all = vec![];
    for step in 0..120 {
        let env = Env::simulated(step);
        let disk = MemoryDisk::new();
        let acknowledged = Cell::default();
        let process = env.node("before", None);
        let store = RaftStore::open_on(&process, Arc::new(disk.clone()), tiny()).await?;
        disk.fail_after(step, io::ErrorKind::Other);
        for round in 0..=step {
            if work(&store, round, &acknowledged).await.is_err() {
                break;
            }
        }
        process.kill();
        let disk = disk.after_crash(&mut Rng::new(step));
        let checkpoints = disk
            .list()?
            .iter()
            .filter(|name| name.starts_with("state-"))
            .count();
        let store = RaftStore::open_on(&env, Arc::new(disk), tiny()).await?;
        let (revision, kvs) = store.list("k").await?;
        assert!(
            revision >= acknowledged.get(),
            "step {step}: back at {revision}"
        );
        assert!(
            kvs.iter().all(|kv| kv.version == 1),
            "step {step}: applied twice"
        );
        all.push(Recovered {
            writes: revision.0 - 1,
            keys: kvs.len() as u64,
            checkpoints,
        });
        env.kill();
    }
    Ok(all)
}

#[derive(Debug)]
struct Recovered {
    writes: u64,
    keys: u64,
    checkpoints: usize,
}

/// Crashes while `clients` concurrent clients put new keys with values of `size` bytes.
async fn crash_during_puts(clients: u64, size: usize) -> Fallible<Vec<Recovered>> {
    let all = crash_during(async |store, round, acknowledged| {
        let put = async |client| {
            let revision = store
                .put(format!("k{round}/{client}"), vec![1; size])
                .await?;
            acknowledged.set(acknowledged.get().max(revision));
            Ok(())
        };
        join_all((0..clients).map(put)).await.into_iter().collect()
    });
    let all = all.await?;
    assert!(
        all.iter()
            .all(|recovered| recovered.writes == recovered.keys),
        "{all:?}"
    );
    assert!(
        all.iter().any(|recovered| recovered.keys > 3 * clients),
        "{all:?}"
    );
    Ok(all)
}

#[tokio::test(start_paused = true)]
async fn crash_under_load_keeps_revision_and_keys_consistent() -> Fallible {
    crash_during_puts(32, 10).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn single_member_keeps_acknowledged_writes_after_crash() -> Fallible {
    crash_during_puts(1, 10).await.map(drop)
}

/// A checkpoint rewrites this store's files, as defragmentation does in etcd.
#[tokio::test(start_paused = true)]
async fn crash_during_checkpoint_applies_nothing_twice() -> Fallible {
    let all = crash_during_puts(1, 1500).await?;
    assert!(
        all.iter().any(|recovered| recovered.checkpoints > 1),
        "no checkpoint was interrupted"
    );
    Ok(())
}

/// No key remains from which the revision could be derived.
#[tokio::test(start_paused = true)]
async fn crash_after_compacting_a_deletion_keeps_the_revision() -> Fallible {
    let all = crash_during(async |store, _, acknowledged| {
        let deleted = store.put("k", "v").await?.next();
        store.delete("k").await?;
        acknowledged.set(deleted);
        store.compact(deleted).await
    });
    assert!(
        all.await?
            .iter()
            .any(|recovered| recovered.keys == 0 && recovered.checkpoints > 1)
    );
    Ok(())
}
