//! One member loses its power before each step on its disk in turn.

use super::{Outcome, cluster::tiny};
use futures::future::join_all;
use luthier_env::{Disk, Env, MemoryDisk, Rng};
use luthier_store::{Result, Revision, Store, StoreExt};
use luthier_store_raft::RaftStore;
use std::{cell::Cell, io, sync::Arc};

/// Repeats `work` until the disk fails; it notes the newest revision that was acknowledged. What is left must have that one, and
/// each key written once. Gives each state that was left, with the files that it came from.
async fn crash_during(
    work: impl AsyncFn(&RaftStore, u64, &Cell<Revision>) -> Result<()>,
) -> Outcome<Vec<Left>> {
    let mut all = vec![];
    for step in 0..120 {
        let (env, disk, acknowledged) = (Env::simulated(step), MemoryDisk::new(), Cell::default());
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
        all.push(Left {
            writes: revision.0 - 1,
            keys: kvs.len() as u64,
            checkpoints,
        });
        env.kill();
    }
    Ok(all)
}

#[derive(Debug)]
struct Left {
    writes: u64,
    keys: u64,
    checkpoints: usize,
}

/// So many clients at once put new keys with values of `size` bytes.
async fn crash_during_puts(clients: u64, size: usize) -> Outcome<Vec<Left>> {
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
    assert!(all.iter().all(|left| left.writes == left.keys), "{all:?}");
    assert!(all.iter().any(|left| left.keys > 3 * clients), "{all:?}");
    Ok(all)
}

#[tokio::test(start_paused = true)]
async fn a_crash_under_load_leaves_revision_and_keys_in_step() -> Outcome {
    crash_during_puts(32, 10).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn a_single_member_acknowledges_only_what_a_crash_keeps() -> Outcome {
    crash_during_puts(1, 10).await.map(drop)
}

/// A checkpoint is what rewrites the files here, as a defragmentation does in etcd.
#[tokio::test(start_paused = true)]
async fn a_crash_during_a_checkpoint_applies_nothing_twice() -> Outcome {
    let all = crash_during_puts(1, 1500).await?;
    assert!(
        all.iter().any(|left| left.checkpoints > 1),
        "none was interrupted"
    );
    Ok(())
}

/// No key is left from which the revision could be told.
#[tokio::test(start_paused = true)]
async fn a_crash_after_compacting_a_deletion_keeps_the_revision() -> Outcome {
    let all = crash_during(async |store, _, acknowledged| {
        let deleted = store.put("k", "v").await?.next();
        store.delete("k").await?;
        acknowledged.set(deleted);
        store.compact(deleted).await
    });
    assert!(
        all.await?
            .iter()
            .any(|left| left.keys == 0 && left.checkpoints > 1)
    );
    Ok(())
}
