//! Tests that each kind of damage to a data directory produces a specific error that locates it.

use luthier_env::{Disk, Env, MemoryDisk, Rng};
use luthier_store::{ErrorKind, Revision, StoreExt};
use luthier_store_raft::{Options, RaftStore};
use std::{io, sync::Arc};

/// Returns a disk with a checkpoint and several WAL segments after it.
async fn populated_disk(env: &Env, cluster: u64) -> MemoryDisk {
    let disk = MemoryDisk::new();
    for log in [8 << 10, 1 << 30] {
        let options = Options::default()
            .with_log(8 << 10, log)
            .with_cluster(cluster);
        let store = RaftStore::open_on(env, Arc::new(disk.clone()), options)
            .await
            .expect("failed to open the store");
        for _ in 0..40 {
            store.put("k", "v").await.expect("write failed");
        }
        store.close().await;
    }
    disk
}

fn files(disk: &MemoryDisk, prefix: &str) -> Vec<String> {
    let mut names = disk.list().expect("list failed");
    names.retain(|name| name.starts_with(prefix));
    names
}

fn flip_last(data: &mut [u8]) {
    *data
        .iter_mut()
        .rfind(|b| **b != 0)
        .expect("the file is all zeros") ^= 0x10;
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_damage_has_a_specific_error() {
    use ErrorKind::{Corrupt, Foreign, Unavailable};
    let env = Env::simulated(1);
    let (whole, other) = (populated_disk(&env, 7).await, populated_disk(&env, 8).await);
    let logs = files(&whole, "log-");
    let state = files(&whole, "state-")
        .pop()
        .expect("there is no checkpoint");
    let [.., older, last, _made_ahead] = &logs[..] else {
        panic!("{logs:?}");
    };
    let mut foreign = vec![];
    other
        .damage(last, |data| foreign.clone_from(data))
        .expect("the file is missing");
    let assert_rejected =
        async |kind, words: &str, damage: &dyn Fn(&MemoryDisk) -> io::Result<()>| {
            let disk = whole.after_crash(&mut Rng::new(1));
            damage(&disk).expect("failed to damage the disk");
            let opened = RaftStore::open_on(&env, Arc::new(disk), Options::default()).await;
            let e = opened.expect_err(words);
            assert!(
                *e.kind() == kind && luthier_env::error_chain(&e).contains(words),
                "{words}: {e}"
            );
        };
    assert_rejected(Corrupt, "revisions from 81 on", &|d| {
        d.damage(last, |f| flip_last(f))
    })
    .await;
    assert_rejected(Corrupt, older, &|d| d.damage(older, |f| flip_last(f))).await;
    assert_rejected(Corrupt, &state, &|d| d.damage(&state, |f| f[600] ^= 1)).await;
    assert_rejected(Corrupt, &state, &|d| d.damage(&state, |f| f.truncate(600))).await;
    assert_rejected(Corrupt, "shorter", &|d| {
        d.damage(last, |f| f.truncate(1024))
    })
    .await;
    assert_rejected(Corrupt, "may be lost", &|d| d.remove(older)).await;
    assert_rejected(Corrupt, &format!("{older}: it is missing"), &|d| {
        d.remove(older)
    })
    .await;
    assert_rejected(Corrupt, &format!("{older} after byte"), &|d| {
        d.damage(older, |f| *f.last_mut().expect("the file is empty") ^= 1)
    })
    .await;
    assert_rejected(Corrupt, &format!("{last}: it is a copy of {older}"), &|d| {
        let mut copy = vec![];
        d.damage(older, |f| copy.clone_from(f))?;
        d.damage(last, |f| f.clone_from(&copy))
    })
    .await;
    assert_rejected(Corrupt, "the log is missing", &|d| {
        logs.iter().try_for_each(|l| d.remove(l))
    })
    .await;
    assert_rejected(Corrupt, "the state is missing", &|d| {
        files(d, "state-").iter().try_for_each(|s| d.remove(s))
    })
    .await;
    assert_rejected(Corrupt, "`identity` is missing", &|d| d.remove("identity")).await;
    assert_rejected(Foreign, last, &|d| {
        d.damage(last, |f| f.clone_from(&foreign))
    })
    .await;
    let read_only = |d: &MemoryDisk| {
        d.fail(Some(io::ErrorKind::ReadOnlyFilesystem));
        Ok(())
    };
    assert_rejected(Unavailable, "read-only", &read_only).await;
}

#[tokio::test]
async fn unfinished_checkpoint_is_not_corruption() {
    let env = Env::real();
    let dir = tempfile::tempdir().expect("failed to create the directory");
    let store = RaftStore::open(&env, dir.path(), super::small())
        .await
        .expect("failed to create the store");
    let written = store.put("k", "v").await.expect("write failed");
    store.close().await;
    let temp_file = dir
        .path()
        .join("state-0000000000000003-0000000000000001.new");
    std::fs::write(temp_file, "half").expect("write failed");
    let found = RaftStore::read(&env, dir.path())
        .await
        .expect("failed to load the state");
    assert_eq!(found.state.status().revision, written);
}

/// Each recovery moves the start of the WAL one segment later.
#[tokio::test]
async fn what_is_written_after_two_recoveries_stays() -> luthier_store::Result<()> {
    let env = Env::real();
    let dir = tempfile::tempdir().expect("failed to create the directory");
    let open = || RaftStore::open(&env, dir.path(), super::small());
    open().await?.close().await;
    for _ in 0..2 {
        RaftStore::recover(&env, dir.path()).await?;
    }
    let store = open().await?;
    store.put("k", "v").await?;
    store.close().await;
    let store = open().await?;
    assert!(store.get("k").await?.is_some());
    store.close().await;
    Ok(())
}

/// A file system may persist any subset of unsynced deletions. Two of them could leave a gap, which
/// reads as corruption.
#[tokio::test(start_paused = true)]
async fn the_removal_of_a_segment_lasts_before_the_next_begins() {
    let env = Env::simulated(1);
    let disk = MemoryDisk::new();
    let (observed, (sender, undone)) = (disk.clone(), std::sync::mpsc::channel());
    disk.observe(move || {
        let oldest = files(&observed, "log-")
            .into_iter()
            .min()
            .unwrap_or_default();
        for seed in 0..16 {
            let left = files(&observed.after_crash(&mut Rng::new(seed)), "log-");
            let _ = sender.send(left.iter().filter(|name| **name < oldest).count());
        }
    });
    let options = Options::default().with_log(4 << 10, 16 << 10);
    let store = RaftStore::open_on(&env, Arc::new(disk), options)
        .await
        .unwrap();
    for _ in 0..100 {
        store.put("k", "v").await.unwrap();
    }
    store.close().await;
    assert_eq!(undone.try_iter().max(), Some(1));
}

/// Exactly one disk operation fails, as when file descriptors are briefly exhausted.
#[tokio::test(start_paused = true)]
async fn a_passing_error_in_the_removal_of_segments_leaves_no_gap() {
    let env = Env::simulated(1);
    let options = Options::default().with_log(4 << 10, 16 << 10);
    for failing in 0..300 {
        let disk = MemoryDisk::new();
        let mut acknowledged = Revision(1);
        let open = || RaftStore::open_on(&env, Arc::new(disk.clone()), options);
        let store = open().await.unwrap();
        let observed = disk.clone();
        let mut steps = 0..;
        disk.observe(move || {
            observed.fail((steps.next() == Some(failing)).then_some(io::ErrorKind::Other));
        });
        for _ in 0..150 {
            acknowledged = store.put("k", "v").await.unwrap_or(acknowledged);
        }
        store.close().await;
        let store = open()
            .await
            .unwrap_or_else(|e| panic!("step {failing}: {e}"));
        assert!(store.list("k").await.unwrap().0 >= acknowledged);
    }
}

/// A killed process leaves its writes in the page cache. The next process reads them there, and
/// must sync them before it depends on them.
#[tokio::test(start_paused = true)]
async fn a_power_cut_after_a_kill_and_a_restart_loses_nothing() {
    let env = Env::simulated(1);
    let options = Options::default().with_log(4 << 10, 1 << 20);
    let open = |disk: &MemoryDisk| RaftStore::open_on(&env, Arc::new(disk.clone()), options);
    for (kill, cut) in (0..60).flat_map(|kill| [1, 2, 3, 4, 30].map(|cut| (kill, cut))) {
        let disk = MemoryDisk::new();
        let mut acknowledged = Revision(1);
        for steps in [kill, cut] {
            disk.fail_after(steps, io::ErrorKind::Other);
            let Ok(store) = open(&disk).await else {
                continue;
            };
            while let Ok(revision) = store.put("k", "v").await {
                acknowledged = revision;
            }
            store.close().await;
        }
        for seed in 0..4 {
            let found = async {
                open(&disk.after_crash(&mut Rng::new(seed)))
                    .await?
                    .list("k")
                    .await
            };
            let (revision, _) = found
                .await
                .unwrap_or_else(|e| panic!("steps {kill} and {cut}: {e}"));
            assert!(revision >= acknowledged, "steps {kill} and {cut}");
        }
    }
}
