//! Tests with crashes, torn writes, full disks and corruption: no acknowledged write is lost, and
//! no write is partly applied.

mod damage;

use luthier_env::{Disk, Env, MemoryDisk, Rng};
use luthier_store::{
    ErrorKind, KeyRange, Put, RangeRequest, Revision, State, Store, StoreExt, Txn,
};
use luthier_store_raft::{Options, RaftStore};
use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader},
    process::{Command, Stdio},
    sync::{Arc, Mutex},
    time::Duration,
};

fn small() -> Options {
    Options::default().with_log(16 << 10, 48 << 10)
}

/// For each key, the last acknowledged value and the value in flight.
type Expected = Arc<Mutex<BTreeMap<String, (Option<(u64, Revision)>, Option<u64>)>>>;

/// Writes counters to two keys of its own in each transaction, until the store stops.
async fn client(store: Arc<RaftStore>, expected: Expected, name: String) {
    for n in 0u64.. {
        let keys = [format!("{name}/a"), format!("{name}/b")];
        for k in &keys {
            expected
                .lock()
                .expect("mutex poisoned")
                .entry(k.clone())
                .or_default()
                .1 = Some(n);
        }
        let padding = "x".repeat((n * 37 % 900) as usize);
        let put = |k: &String| Put::new(k.clone(), format!("{n} {padding}"));
        let txn = Txn::new().then(put(&keys[0])).then(put(&keys[1]));
        let Ok(done) = store.txn(txn).await else {
            return;
        };
        for k in &keys {
            expected
                .lock()
                .expect("mutex poisoned")
                .insert(k.clone(), (Some((n, done.revision)), None));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_power_loss_at_random_times() {
    let mut torn = 0;
    for seed in 0..15 {
        let env = Env::simulated(seed);
        let mut rng = Rng::new(seed);
        let mut disk = MemoryDisk::new();
        let expected = Expected::default();
        for incarnation in 0..4 {
            let node = env.node(&format!("life {incarnation}"), None);
            let store = RaftStore::open_on(&node, Arc::new(disk.clone()), small()).await;
            let store =
                Arc::new(store.unwrap_or_else(|e| panic!("seed {seed}, life {incarnation}: {e}")));
            let mut seen = BTreeMap::new();
            for kv in store.list("").await.expect("read failed").1 {
                let text = String::from_utf8(kv.value.to_vec()).expect("invalid UTF-8");
                let n: u64 = text
                    .split(' ')
                    .next()
                    .and_then(|n| n.parse().ok())
                    .expect("invalid number");
                seen.insert(
                    String::from_utf8(kv.key.to_vec()).expect("invalid UTF-8"),
                    (n, kv.modified),
                );
            }
            for (key, (acknowledged, in_flight)) in &*expected.lock().expect("mutex poisoned") {
                let found = seen.get(key).copied();
                let unfinished = found.is_some() && found.map(|f| f.0) == *in_flight;
                assert!(
                    found == *acknowledged || unfinished,
                    "seed {seed}, life {incarnation}: {key}"
                );
                torn += u32::from(unfinished);
            }
            for key in seen.keys().filter(|k| k.ends_with('a')) {
                let other = key.replace("/a", "/b");
                assert_eq!(
                    seen[key], seen[&other],
                    "seed {seed}: a transaction was partly applied"
                );
            }
            for c in 0..3 {
                let work = client(
                    store.clone(),
                    expected.clone(),
                    format!("{incarnation}.{c}"),
                );
                node.spawn("client", work).detach();
            }
            for _ in 0..rng.below(20) {
                tokio::task::yield_now().await;
            }
            disk = disk.after_crash(&mut rng);
            node.kill();
        }
    }
    assert!(torn > 0, "no unacknowledged write survived a crash");
}

/// Simulates a power loss before every disk operation: each write and sync, and each creation,
/// rename and deletion of a segment or checkpoint.
#[tokio::test(start_paused = true)]
async fn crash_before_any_disk_operation_loses_nothing() {
    let tiny = Options::default().with_log(4 << 10, 12 << 10);
    let env = Env::simulated(1);
    let disk = MemoryDisk::new();
    let acknowledged = Arc::new(Mutex::new(0u64));
    let left = Arc::new(Mutex::new(Vec::new()));
    let mut rng = Rng::new(1);
    let (observed, acked, found) = (disk.clone(), acknowledged.clone(), left.clone());
    disk.observe(move || {
        let acked = *acked.lock().expect("mutex poisoned");
        let after = observed.after_crash(&mut rng);
        found.lock().expect("mutex poisoned").push((acked, after));
    });
    let store = RaftStore::open_on(&env, Arc::new(disk), tiny)
        .await
        .expect("failed to create the store");
    for i in 1..=100 {
        store
            .put("n", format!("{i} {}", "x".repeat(300)))
            .await
            .expect("write failed");
        if i % 10 == 0 {
            store.compact(Revision(i)).await.expect("compaction failed");
        }
        *acknowledged.lock().expect("mutex poisoned") = i;
    }
    store.close().await;
    let left = std::mem::take(&mut *left.lock().expect("mutex poisoned"));
    let last = left
        .last()
        .map(|(_, disk)| disk.list().expect("list failed"));
    let begun = |n: &String| n.starts_with("state-") && !n.ends_with("01");
    assert!(
        last.is_some_and(|names| names.iter().any(begun)),
        "no checkpoint was written"
    );
    assert!(left.len() > 200, "{}", left.len());
    for (step, (acked, disk)) in left.into_iter().enumerate() {
        let node = env.node(&format!("after {step}"), None);
        let store = RaftStore::open_on(&node, Arc::new(disk), tiny).await;
        let store = store.unwrap_or_else(|e| panic!("step {step}: {e}"));
        let n = store.get("n").await.expect("read failed").map_or(0, |kv| {
            let text = String::from_utf8_lossy(&kv.value).into_owned();
            text.split(' ')
                .next()
                .and_then(|n| n.parse().ok())
                .expect("invalid number")
        });
        assert!(
            n == acked || n == acked + 1,
            "step {step}: {n} after {acked}"
        );
        store
            .put("n", "0")
            .await
            .expect("a write failed after recovery");
        node.kill();
    }
}

#[tokio::test(start_paused = true)]
async fn checkpoints_truncate_the_wal_and_preserve_history() {
    let env = Env::simulated(1);
    let disk = MemoryDisk::new();
    let store = RaftStore::open_on(&env, Arc::new(disk.clone()), small())
        .await
        .expect("failed to create the store");
    for i in 0..2000 {
        store
            .put(format!("k{}", i % 10), vec![1; 200])
            .await
            .expect("write failed");
    }
    store.close().await;
    let names = disk.list().expect("list failed");
    assert!(
        !names.iter().any(|n| n == "log-0000000000000001"),
        "{names:?}"
    );
    let states = names.iter().filter(|n| n.starts_with("state-"));
    assert!(states.count() <= 2, "{names:?}");
    let store = RaftStore::open_on(&env, Arc::new(disk), small())
        .await
        .expect("failed to open the store");
    for at in [2, 1000, 2001] {
        let then = RangeRequest::new(KeyRange::all()).with_revision(Revision(at));
        let then = store
            .range(then)
            .await
            .expect("an uncompacted revision is not readable");
        assert_eq!(then.kvs.len() as u64, (at - 1).min(10));
    }
}

#[tokio::test(start_paused = true)]
async fn full_disk_rejects_puts_until_space_is_freed() {
    let env = Env::simulated(1);
    let disk = MemoryDisk::new();
    let options = Options::default().with_log(256 << 10, 8 << 20);
    let store = RaftStore::open_on(&env, Arc::new(disk.clone()), options)
        .await
        .expect("failed to create the store");
    store.put("k", "1").await.expect("write failed");
    disk.full(true);
    let rejected = loop {
        if let Err(e) = store.put("k", vec![2; 10 << 10]).await {
            break e;
        }
    };
    assert_eq!(rejected.kind(), &ErrorKind::NoSpace);
    assert!(
        store
            .delete("k")
            .await
            .expect("a delete failed on a full disk")
    );
    disk.full(false);
    store
        .put("k", "3")
        .await
        .expect("a put failed after space was freed");
}

#[tokio::test(start_paused = true)]
async fn disk_error_stops_writes_and_keeps_acknowledged_data() {
    let env = Env::simulated(1);
    let disk = MemoryDisk::new();
    let store = RaftStore::open_on(&env, Arc::new(disk.clone()), small())
        .await
        .expect("failed to create the store");
    store.put("k", "1").await.expect("write failed");
    disk.fail(Some(io::ErrorKind::Other));
    let e = store
        .put("k", "2")
        .await
        .expect_err("a write succeeded on a failing disk");
    assert_eq!(e.kind(), &ErrorKind::Indeterminate);
    disk.fail(None);
    let e = store
        .put("k", "3")
        .await
        .expect_err("a write succeeded after a disk error");
    assert_eq!(e.kind(), &ErrorKind::Unavailable);
    assert_eq!(
        store
            .get("k")
            .await
            .expect("a read failed after a disk error")
            .expect("the key is missing")
            .value,
        "1"
    );
    store.close().await;
    let store = RaftStore::open_on(&env, Arc::new(disk), small())
        .await
        .expect("failed to open the store");
    let value = store
        .get("k")
        .await
        .expect("read failed")
        .expect("the key is missing")
        .value;
    assert!(
        value == "1" || value == "2",
        "expected the acknowledged or the indeterminate value"
    );
}

#[tokio::test]
async fn directory_is_locked_to_one_store_and_bound_to_one_cluster() {
    let env = Env::real();
    let dir = tempfile::tempdir().expect("failed to create the directory");
    let store = RaftStore::open(&env, dir.path(), small())
        .await
        .expect("failed to create the store");
    let e = RaftStore::open(&env, dir.path(), small())
        .await
        .expect_err("the directory was opened twice");
    assert_eq!((e.kind(), e.op()), (&ErrorKind::InUse, "open"));
    let chain = luthier_env::error_chain(&e);
    assert_eq!(chain.matches("in use by another").count(), 1, "{chain}");
    assert!(
        e.to_string().contains(&*dir.path().to_string_lossy()),
        "{e}"
    );
    let file = dir.path().join("identity");
    let e = RaftStore::open(&env, &file, small())
        .await
        .expect_err("a regular file was opened as a directory");
    let cause = std::error::Error::source(&e).expect("the I/O error is missing");
    let cause = cause.to_string();
    assert!(
        cause.contains("exists") || cause.contains("directory"),
        "{cause}"
    );
    assert!(!e.to_string().contains(&cause), "{e}");
    let cluster = store.cluster();
    store.close().await;
    let e = store
        .put("k", "")
        .await
        .expect_err("a closed store accepted a write");
    assert_eq!(e.kind(), &ErrorKind::Unavailable);
    let other = small().with_cluster(cluster ^ 1);
    let e = RaftStore::open(&env, dir.path(), other)
        .await
        .expect_err("the directory of another cluster was opened");
    assert_eq!(e.kind(), &ErrorKind::Foreign);
    let same = small().with_cluster(cluster);
    assert_eq!(
        RaftStore::open(&env, dir.path(), same)
            .await
            .expect("failed to reopen the store")
            .cluster(),
        cluster
    );
}

#[tokio::test]
async fn backup_is_restored_as_a_new_cluster() {
    let env = Env::real();
    let dir = tempfile::tempdir().expect("failed to create the directory");
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    let store = RaftStore::open(&env, &old, small())
        .await
        .expect("failed to create the store");
    for i in 0..100 {
        store
            .put(format!("k{}", i % 7), vec![i; 10_000])
            .await
            .expect("write failed");
    }
    let chunks = store
        .backup()
        .expect("the store has no backup API")
        .save()
        .await
        .expect("backup failed");
    store.put("later", "").await.expect("write failed");
    let chunks: Vec<_> = futures::StreamExt::collect(chunks).await;
    assert!(chunks.len() > 3);
    let cut = chunks[..chunks.len() - 1].to_vec();
    State::load(cut).expect_err("a truncated backup was loaded");
    let state = || State::load(chunks.clone()).expect("failed to load the state");
    RaftStore::restore(&env, &new, small(), state())
        .await
        .expect("restore failed");
    let e = RaftStore::restore(&env, &new, small(), state())
        .await
        .expect_err("restore overwrote a store");
    assert_eq!(e.kind(), &ErrorKind::InUse);
    let copy = RaftStore::open(&env, &new, small())
        .await
        .expect("failed to open the store");
    assert_ne!(copy.cluster(), store.cluster());
    assert_eq!(
        copy.status().await.expect("request failed").revision,
        Revision(101)
    );
    assert_eq!(
        copy.list("k").await.expect("read failed").1,
        store.list("k").await.expect("read failed").1
    );
    copy.close().await;
    store.close().await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_acknowledged_record_fails_open_and_names_its_revisions() {
    let env = Env::simulated(1);
    let disk = MemoryDisk::new();
    let store = RaftStore::open_on(&env, Arc::new(disk.clone()), small())
        .await
        .expect("failed to create the store");
    for i in 2..20 {
        assert_eq!(
            store.put("k", i.to_string()).await.expect("write failed"),
            Revision(i)
        );
    }
    store.close().await;
    let log = disk
        .list()
        .expect("list failed")
        .into_iter()
        .find(|n| n.starts_with("log-"))
        .expect("there is no WAL segment");
    let flip = |data: &mut Vec<u8>| data[512 * 9 + 40] ^= 1;
    disk.damage(&log, flip).expect("the file is missing");
    let e = RaftStore::open_on(&env, Arc::new(disk), small())
        .await
        .expect_err("a corrupt WAL was opened");
    assert_eq!(e.kind(), &ErrorKind::Corrupt);
    assert!(
        e.to_string().contains("revisions 8 to 8 may be lost"),
        "{e}"
    );
}

/// Kills a child process during its writes. The test runs itself as the child.
#[test]
fn kill_9_loses_nothing_that_was_acknowledged() {
    const DIR: &str = "LUTHIER_TEST_VICTIM";
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("failed to build the runtime");
    if let Ok(dir) = std::env::var(DIR) {
        return runtime.block_on(run_child(&dir));
    }
    let dir = tempfile::tempdir().expect("failed to create the directory");
    let mut acknowledged = BTreeMap::new();
    for incarnation in 0..3 {
        let mut child = Command::new(std::env::current_exe().expect("the test binary has no path"))
            .args([
                "--exact",
                "crashes::kill_9_loses_nothing_that_was_acknowledged",
                "--nocapture",
            ])
            .env(DIR, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .expect("failed to spawn the child");
        let lines = BufReader::new(child.stdout.take().expect("stdout is not piped")).lines();
        let mut acked = 0;
        for line in lines {
            let line = line.expect("invalid UTF-8");
            let Some((key, revision)) = line.strip_prefix("wrote ").and_then(|l| l.split_once(' '))
            else {
                continue;
            };
            acknowledged.insert(
                key.to_owned(),
                Revision(revision.parse().expect("invalid revision")),
            );
            acked += 1;
            if acked == 300 {
                // Keep reading, because the lines that are still in the pipe count too.
                child.kill().expect("failed to kill the child");
            }
        }
        child.wait().expect("failed to wait for the child");
        assert!(
            acked >= 300,
            "run {incarnation}: the child exited by itself after {acked} writes"
        );
    }
    runtime.block_on(async {
        let store = RaftStore::open(&Env::real(), dir.path(), small())
            .await
            .expect("failed to open the store");
        let found = store.list("").await.expect("read failed").1;
        let found: BTreeMap<_, _> = found.iter().map(|kv| (&kv.key[..], kv.modified)).collect();
        for (key, revision) in &acknowledged {
            assert_eq!(found.get(key.as_bytes()), Some(revision), "{key}");
        }
        store.close().await;
    });
}

/// Writes new keys from several tasks and prints each acknowledged write, until it is killed.
async fn run_child(dir: &str) {
    let env = Env::real();
    let store = Arc::new(
        RaftStore::open(&env, dir, small())
            .await
            .expect("failed to open the store"),
    );
    let start = store.status().await.expect("request failed").revision;
    let write = async |task: u64| {
        for i in 0u64.. {
            let key = format!("{start}/{task}/{i}");
            let at = store
                .put(key.clone(), vec![b'x'; 300])
                .await
                .expect("write failed");
            println!("wrote {key} {at}");
        }
    };
    let all = futures::future::join_all((0..8).map(write));
    // The timeout keeps an orphaned child from filling the disk.
    let _ = env.timeout(Duration::from_secs(300), all).await;
}

/// Flips bits in and truncates every file of a real directory. Each change must be detected or
/// harmless.
#[tokio::test]
async fn corruption_never_loses_data_silently() {
    let env = Env::real();
    let dir = tempfile::tempdir().expect("failed to create the directory");
    let options = Options::default().with_log(32 << 10, 64 << 10);
    let store = RaftStore::open(&env, dir.path(), options).await;
    let store = store.expect("failed to create the store");
    for i in 0..150 {
        let key = format!("k{}", i % 20);
        store.put(key, vec![b'x'; 700]).await.expect("write failed");
    }
    let all = store.list("").await.expect("read failed");
    store.close().await;
    let mut rng = Rng::new(1);
    let mut noticed = 0;
    for entry in std::fs::read_dir(dir.path()).expect("list failed") {
        let file = entry.expect("failed to read the directory entry").path();
        let whole = std::fs::read(&file).expect("read failed");
        let cuts = (0..whole.len()).step_by(512).map(|at| (at, None));
        let flips = (0..30).map(|_| (rng.below(whole.len().max(1) as u64), rng.below(8)));
        let flips = flips.map(|(at, bit)| (at as usize, Some(bit)));
        for (at, flipped) in cuts.chain(flips).filter(|_| !whole.is_empty()) {
            let mut data = whole.clone();
            match flipped {
                None => data.truncate(at),
                Some(bit) => data[at] ^= 1 << bit,
            }
            std::fs::write(&file, data).expect("write failed");
            match RaftStore::read(&env, dir.path()).await {
                Ok(found) => {
                    let now = found.state.range(&RangeRequest::new(KeyRange::all()));
                    assert_eq!(
                        now.expect("read failed").kvs,
                        all.1,
                        "{file:?} at {at}, {flipped:?}"
                    );
                }
                Err(e) => {
                    let kinds = [
                        ErrorKind::Corrupt,
                        ErrorKind::Unsupported,
                        ErrorKind::Foreign,
                    ];
                    assert!(
                        kinds.contains(e.kind()),
                        "{file:?} at {at}, {flipped:?}: {e}"
                    );
                    noticed += 1;
                }
            }
        }
        std::fs::write(&file, whole).expect("write failed");
    }
    assert!(noticed > 100, "{noticed}");
}

#[test]
fn lock_is_released_immediately_while_other_threads_fork() {
    let dir = tempfile::tempdir().unwrap();
    let disk = luthier_env::RealDisk::new(dir.path()).unwrap();
    std::thread::scope(|scope| {
        let forks = scope.spawn(|| {
            for _ in 0..100 {
                std::process::Command::new("true").status().unwrap();
            }
        });
        while !forks.is_finished() {
            luthier_env::Disk::lock(&disk).unwrap();
        }
    });
}
