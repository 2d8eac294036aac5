//! Crashes at any moment, torn writes, full disks and damage: nothing acknowledged is lost, and nothing half is there.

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

/// What a client knows: for each key the last value acknowledged, and the one under way.
type Known = Arc<Mutex<BTreeMap<String, (Option<(u64, Revision)>, Option<u64>)>>>;

/// Writes counters under keys of its own, two in each transaction, until the store ends.
async fn client(store: Arc<RaftStore>, known: Known, name: String) {
    for n in 0u64.. {
        let keys = [format!("{name}/a"), format!("{name}/b")];
        for k in &keys {
            known
                .lock()
                .expect("not poisoned")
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
            known
                .lock()
                .expect("not poisoned")
                .insert(k.clone(), (Some((n, done.revision)), None));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn whenever_the_power_goes_all_that_was_acknowledged_is_there() {
    let mut torn = 0;
    for seed in 0..15 {
        let world = Env::simulated(seed);
        let mut chance = Rng::new(seed);
        let mut disk = MemoryDisk::new();
        let known = Known::default();
        for life in 0..4 {
            let node = world.node(&format!("life {life}"), None);
            let store = RaftStore::open_on(&node, Arc::new(disk.clone()), small()).await;
            let store = Arc::new(store.unwrap_or_else(|e| panic!("seed {seed}, life {life}: {e}")));
            let mut seen = BTreeMap::new();
            for kv in store.list("").await.expect("reads").1 {
                let text = String::from_utf8(kv.value.to_vec()).expect("text");
                let n: u64 = text
                    .split(' ')
                    .next()
                    .and_then(|n| n.parse().ok())
                    .expect("a number");
                seen.insert(
                    String::from_utf8(kv.key.to_vec()).expect("text"),
                    (n, kv.modified),
                );
            }
            for (key, (acknowledged, under_way)) in &*known.lock().expect("not poisoned") {
                let found = seen.get(key).copied();
                let unfinished = found.is_some() && found.map(|f| f.0) == *under_way;
                assert!(
                    found == *acknowledged || unfinished,
                    "seed {seed}, life {life}: {key}"
                );
                torn += u32::from(unfinished);
            }
            for key in seen.keys().filter(|k| k.ends_with('a')) {
                let other = key.replace("/a", "/b");
                assert_eq!(seen[key], seen[&other], "seed {seed}: half a transaction");
            }
            for c in 0..3 {
                let work = client(store.clone(), known.clone(), format!("{life}.{c}"));
                node.spawn("client", work).detach();
            }
            for _ in 0..chance.below(20) {
                tokio::task::yield_now().await;
            }
            disk = disk.after_crash(&mut chance);
            node.kill();
        }
    }
    assert!(torn > 0, "some writes lasted though nobody was told");
}

/// The power goes before each single thing that the store does to its disk: making, filling, renaming and removing segments and
/// checkpoints, and every write and sync.
#[tokio::test(start_paused = true)]
async fn at_every_step_on_the_disk_a_crash_loses_nothing() {
    let tiny = Options::default().with_log(4 << 10, 12 << 10);
    let (env, disk) = (Env::simulated(1), MemoryDisk::new());
    let acknowledged = Arc::new(Mutex::new(0u64));
    let left = Arc::new(Mutex::new(Vec::new()));
    let mut chance = Rng::new(1);
    let (observed, told, found) = (disk.clone(), acknowledged.clone(), left.clone());
    disk.observe(move || {
        let told = *told.lock().expect("not poisoned");
        let after = observed.after_crash(&mut chance);
        found.lock().expect("not poisoned").push((told, after));
    });
    let store = RaftStore::open_on(&env, Arc::new(disk), tiny)
        .await
        .expect("new");
    for i in 1..=100 {
        store
            .put("n", format!("{i} {}", "x".repeat(300)))
            .await
            .expect("writes");
        if i % 10 == 0 {
            store.compact(Revision(i)).await.expect("compacts");
        }
        *acknowledged.lock().expect("not poisoned") = i;
    }
    store.close().await;
    let left = std::mem::take(&mut *left.lock().expect("not poisoned"));
    let last = left.last().map(|(_, disk)| disk.list().expect("lists"));
    let begun = |n: &String| n.starts_with("state-") && !n.ends_with("01");
    assert!(
        last.is_some_and(|names| names.iter().any(begun)),
        "a checkpoint was made"
    );
    assert!(left.len() > 200, "{}", left.len());
    for (step, (told, disk)) in left.into_iter().enumerate() {
        let node = env.node(&format!("after {step}"), None);
        let store = RaftStore::open_on(&node, Arc::new(disk), tiny).await;
        let store = store.unwrap_or_else(|e| panic!("step {step}: {e}"));
        let n = store.get("n").await.expect("reads").map_or(0, |kv| {
            let text = String::from_utf8_lossy(&kv.value).into_owned();
            text.split(' ')
                .next()
                .and_then(|n| n.parse().ok())
                .expect("a number")
        });
        assert!(n == told || n == told + 1, "step {step}: {n} after {told}");
        store.put("n", "0").await.expect("it goes on");
        node.kill();
    }
}

#[tokio::test(start_paused = true)]
async fn checkpoints_keep_the_log_short_and_history_whole() {
    let (env, disk) = (Env::simulated(1), MemoryDisk::new());
    let store = RaftStore::open_on(&env, Arc::new(disk.clone()), small())
        .await
        .expect("new");
    for i in 0..2000 {
        store
            .put(format!("k{}", i % 10), vec![1; 200])
            .await
            .expect("writes");
    }
    store.close().await;
    let names = disk.list().expect("lists");
    assert!(
        !names.iter().any(|n| n == "log-0000000000000001"),
        "{names:?}"
    );
    let states = names.iter().filter(|n| n.starts_with("state-"));
    assert!(states.count() <= 2, "{names:?}");
    let store = RaftStore::open_on(&env, Arc::new(disk), small())
        .await
        .expect("opens");
    for at in [2, 1000, 2001] {
        let then = RangeRequest::new(KeyRange::all()).with_revision(Revision(at));
        let then = store.range(then).await.expect("never compacted");
        assert_eq!(then.kvs.len() as u64, (at - 1).min(10));
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_refuses_puts_and_takes_them_again_when_there_is_room() {
    let (env, disk) = (Env::simulated(1), MemoryDisk::new());
    let options = Options::default().with_log(256 << 10, 8 << 20);
    let store = RaftStore::open_on(&env, Arc::new(disk.clone()), options)
        .await
        .expect("new");
    store.put("k", "1").await.expect("writes");
    disk.full(true);
    let refused = loop {
        if let Err(e) = store.put("k", vec![2; 10 << 10]).await {
            break e;
        }
    };
    assert_eq!(refused.kind(), &ErrorKind::NoSpace);
    assert!(store.delete("k").await.expect("deletions go on"));
    disk.full(false);
    store.put("k", "3").await.expect("there is room again");
}

#[tokio::test(start_paused = true)]
async fn after_a_failed_write_the_store_stops_and_what_was_acknowledged_is_there() {
    let (env, disk) = (Env::simulated(1), MemoryDisk::new());
    let store = RaftStore::open_on(&env, Arc::new(disk.clone()), small())
        .await
        .expect("new");
    store.put("k", "1").await.expect("writes");
    disk.fail(Some(io::ErrorKind::Other));
    let e = store.put("k", "2").await.expect_err("the disk fails");
    assert_eq!(e.kind(), &ErrorKind::Indeterminate);
    disk.fail(None);
    let e = store.put("k", "3").await.expect_err("nothing may follow");
    assert_eq!(e.kind(), &ErrorKind::Unavailable);
    assert_eq!(
        store
            .get("k")
            .await
            .expect("reads go on")
            .expect("there")
            .value,
        "1"
    );
    store.close().await;
    let store = RaftStore::open_on(&env, Arc::new(disk), small())
        .await
        .expect("opens");
    let value = store.get("k").await.expect("reads").expect("there").value;
    assert!(
        value == "1" || value == "2",
        "acknowledged, or of unknown outcome"
    );
}

#[tokio::test]
async fn a_directory_has_one_store_at_a_time_and_one_cluster_for_ever() {
    let (env, dir) = (Env::real(), tempfile::tempdir().expect("a directory"));
    let store = RaftStore::open(&env, dir.path(), small())
        .await
        .expect("new");
    let e = RaftStore::open(&env, dir.path(), small())
        .await
        .expect_err("it is open");
    assert_eq!(e.kind(), &ErrorKind::InUse);
    assert!(
        e.to_string().contains(&*dir.path().to_string_lossy()),
        "{e}"
    );
    let file = dir.path().join("identity");
    let e = RaftStore::open(&env, &file, small())
        .await
        .expect_err("a file");
    assert!(
        e.to_string().contains("exists") || e.to_string().contains("directory"),
        "{e}"
    );
    let cluster = store.cluster();
    store.close().await;
    let e = store.put("k", "").await.expect_err("closed");
    assert_eq!(e.kind(), &ErrorKind::Unavailable);
    let other = small().with_cluster(cluster ^ 1);
    let e = RaftStore::open(&env, dir.path(), other)
        .await
        .expect_err("another's");
    assert_eq!(e.kind(), &ErrorKind::Foreign);
    let same = small().with_cluster(cluster);
    assert_eq!(
        RaftStore::open(&env, dir.path(), same)
            .await
            .expect("its own")
            .cluster(),
        cluster
    );
}

#[tokio::test]
async fn a_backup_becomes_another_store() {
    let (env, dir) = (Env::real(), tempfile::tempdir().expect("a directory"));
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    let store = RaftStore::open(&env, &old, small()).await.expect("new");
    for i in 0..100 {
        store
            .put(format!("k{}", i % 7), vec![i; 10_000])
            .await
            .expect("writes");
    }
    let pieces = store.backup().expect("it has").save().await.expect("saves");
    store.put("later", "").await.expect("writes");
    let pieces: Vec<_> = futures::StreamExt::collect(pieces).await;
    assert!(pieces.len() > 3);
    let cut = pieces[..pieces.len() - 1].to_vec();
    State::load(cut).expect_err("the end is missing");
    let state = || State::load(pieces.clone()).expect("whole");
    RaftStore::restore(&env, &new, small(), state())
        .await
        .expect("empty");
    let e = RaftStore::restore(&env, &new, small(), state())
        .await
        .expect_err("not empty any more");
    assert_eq!(e.kind(), &ErrorKind::InUse);
    let copy = RaftStore::open(&env, &new, small()).await.expect("opens");
    assert_ne!(copy.cluster(), store.cluster());
    assert_eq!(
        copy.status().await.expect("answers").revision,
        Revision(101)
    );
    assert_eq!(
        copy.list("k").await.expect("reads").1,
        store.list("k").await.expect("reads").1
    );
    copy.close().await;
    store.close().await;
}

#[tokio::test(start_paused = true)]
async fn damage_to_what_was_acknowledged_is_refused_with_its_revisions() {
    let (env, disk) = (Env::simulated(1), MemoryDisk::new());
    let store = RaftStore::open_on(&env, Arc::new(disk.clone()), small())
        .await
        .expect("new");
    for i in 2..20 {
        assert_eq!(
            store.put("k", i.to_string()).await.expect("writes"),
            Revision(i)
        );
    }
    store.close().await;
    let log = disk
        .list()
        .expect("lists")
        .into_iter()
        .find(|n| n.starts_with("log-"))
        .expect("a log");
    let flip = |data: &mut Vec<u8>| data[512 * 9 + 40] ^= 1;
    disk.damage(&log, flip).expect("there");
    let e = RaftStore::open_on(&env, Arc::new(disk), small())
        .await
        .expect_err("damaged");
    assert_eq!(e.kind(), &ErrorKind::Corrupt);
    assert!(
        e.to_string().contains("revisions 8 to 8 are at stake"),
        "{e}"
    );
}

/// The process is killed for good in the middle of its writes. The test runs itself as the victim.
#[test]
fn kill_9_loses_nothing_that_was_acknowledged() {
    const DIR: &str = "LUTHIER_TEST_VICTIM";
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    if let Ok(dir) = std::env::var(DIR) {
        return runtime.block_on(victim(&dir));
    }
    let dir = tempfile::tempdir().expect("a directory");
    let mut acknowledged = BTreeMap::new();
    for life in 0..3 {
        let mut child = Command::new(std::env::current_exe().expect("this test"))
            .args([
                "--exact",
                "kill_9_loses_nothing_that_was_acknowledged",
                "--nocapture",
            ])
            .env(DIR, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the victim runs");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        let mut told = 0;
        for line in lines {
            let line = line.expect("text");
            let Some((key, revision)) = line.strip_prefix("wrote ").and_then(|l| l.split_once(' '))
            else {
                continue;
            };
            acknowledged.insert(
                key.to_owned(),
                Revision(revision.parse().expect("a revision")),
            );
            told += 1;
            if told == 300 {
                child.kill().expect("it ran"); // lines that are still in the pipe count as well
            }
        }
        child.wait().expect("it ended");
        assert!(
            told >= 300,
            "life {life}: the victim ended by itself after {told} writes"
        );
    }
    runtime.block_on(async {
        let store = RaftStore::open(&Env::real(), dir.path(), small())
            .await
            .expect("opens");
        let found = store.list("").await.expect("reads").1;
        let found: BTreeMap<_, _> = found.iter().map(|kv| (&kv.key[..], kv.modified)).collect();
        for (key, revision) in &acknowledged {
            assert_eq!(found.get(key.as_bytes()), Some(revision), "{key}");
        }
        store.close().await;
    });
}

/// Writes new keys from several tasks at once, and says each that was acknowledged, until it is killed.
async fn victim(dir: &str) {
    let env = Env::real();
    let store = Arc::new(RaftStore::open(&env, dir, small()).await.expect("opens"));
    let start = store.status().await.expect("answers").revision;
    let write = async |task: u64| {
        for i in 0u64.. {
            let key = format!("{start}/{task}/{i}");
            let at = store
                .put(key.clone(), vec![b'x'; 300])
                .await
                .expect("writes");
            println!("wrote {key} {at}");
        }
    };
    let all = futures::future::join_all((0..8).map(write));
    // an orphan must not fill the disk
    let _ = env.timeout(Duration::from_secs(300), all).await;
}

/// Every file of a real directory, each changed or cut in many places: it is noticed, or nothing is missing.
#[tokio::test]
async fn no_damage_loses_anything_without_a_word() {
    let (env, dir) = (Env::real(), tempfile::tempdir().expect("a directory"));
    let options = Options::default().with_log(32 << 10, 64 << 10);
    let store = RaftStore::open(&env, dir.path(), options).await;
    let store = store.expect("new");
    for i in 0..150 {
        let key = format!("k{}", i % 20);
        store.put(key, vec![b'x'; 700]).await.expect("writes");
    }
    let all = store.list("").await.expect("reads");
    store.close().await;
    let (mut chance, mut noticed) = (Rng::new(1), 0);
    for entry in std::fs::read_dir(dir.path()).expect("lists") {
        let file = entry.expect("there").path();
        let whole = std::fs::read(&file).expect("reads");
        let cuts = (0..whole.len()).step_by(512).map(|at| (at, None));
        let flips = (0..30).map(|_| (chance.below(whole.len().max(1) as u64), chance.below(8)));
        let flips = flips.map(|(at, bit)| (at as usize, Some(bit)));
        for (at, flipped) in cuts.chain(flips).filter(|_| !whole.is_empty()) {
            let mut data = whole.clone();
            match flipped {
                None => data.truncate(at),
                Some(bit) => data[at] ^= 1 << bit,
            }
            std::fs::write(&file, data).expect("writes");
            match RaftStore::read(&env, dir.path()).await {
                Ok(found) => {
                    let now = found.state.range(&RangeRequest::new(KeyRange::all()));
                    assert_eq!(
                        now.expect("reads").kvs,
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
        std::fs::write(&file, whole).expect("writes");
    }
    assert!(noticed > 100, "{noticed}");
}

#[test]
fn a_directory_is_free_at_once_while_other_threads_start_processes() {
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
