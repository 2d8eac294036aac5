//! The store keeps the contract, on a disk that loses its power and on a real one.

use async_trait::async_trait;
use luthier_env::{Env, MemoryDisk, Rng};
use luthier_store::{
    Store,
    testing::{self, Fixture, Level, TestResult},
};
use luthier_store_raft::{Network, Options, RaftStore, testing::SimulatedNetwork};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

fn small() -> Options {
    Options::default().with_log(64 << 10, 256 << 10)
}

#[derive(Debug)]
struct Simulated {
    env: Env,
    now: Mutex<(Env, MemoryDisk)>,
}

impl Simulated {
    async fn start(&self, disk: MemoryDisk) -> Arc<dyn Store> {
        let node = self.env.node("next", None);
        *self.now.lock().expect("not poisoned") = (node.clone(), disk.clone());
        let store = RaftStore::open_on(&node, Arc::new(disk), small()).await;
        Arc::new(store.expect("opens"))
    }
}

#[async_trait]
impl Fixture for Simulated {
    async fn open(&self) -> Arc<dyn Store> {
        self.start(MemoryDisk::new()).await
    }
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        let (node, disk) = self.now.lock().expect("not poisoned").clone();
        node.kill();
        let left = disk.after_crash(&mut Rng::new(1));
        Some(self.start(left).await)
    }
    async fn advance(&self, time: Duration) {
        self.env.sleep(time).await;
    }
}

/// Three members; the one that is asked is the last that joined, which does not lead.
#[derive(Debug)]
struct Three {
    env: Env,
    now: Mutex<(Vec<Env>, Vec<MemoryDisk>)>,
}

impl Three {
    async fn start(&self, disks: Vec<MemoryDisk>) -> Arc<dyn Store> {
        let node = |i| self.env.node(&format!("member {i}"), None);
        let nodes: Vec<_> = (0..3).map(node).collect();
        *self.now.lock().expect("not poisoned") = (nodes.clone(), disks.clone());
        let network = SimulatedNetwork::new(&self.env);
        let open = async |(i, disk): (usize, MemoryDisk)| {
            let name = i.to_string();
            let network = Network::new(network.at(&name), name);
            let network = network.with_join((i > 0).then_some("0"));
            let store = RaftStore::open_member(&nodes[i], Arc::new(disk), small(), network).await;
            store.expect("opens")
        };
        let opened = disks.into_iter().enumerate().map(open);
        let mut stores = futures::future::join_all(opened).await;
        let asked = stores.pop().expect("three");
        while asked
            .members()
            .await
            .expect("answers")
            .iter()
            .filter(|m| m.votes)
            .count()
            < 3
        {
            self.env.sleep(Duration::from_millis(100)).await;
        }
        // the others run as long as their node does
        let keep = async move {
            std::future::pending::<()>().await;
            drop(stores);
        };
        nodes[0].spawn("others", keep).detach();
        Arc::new(asked)
    }
}

#[async_trait]
impl Fixture for Three {
    async fn open(&self) -> Arc<dyn Store> {
        self.start(vec![
            MemoryDisk::new(),
            MemoryDisk::new(),
            MemoryDisk::new(),
        ])
        .await
    }
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        let (nodes, disks) = self.now.lock().expect("not poisoned").clone();
        nodes.iter().for_each(Env::kill);
        let mut chance = Rng::new(1);
        let left = disks.iter().map(|d| d.after_crash(&mut chance));
        Some(self.start(left.collect()).await)
    }
    async fn advance(&self, time: Duration) {
        self.env.sleep(time).await;
    }
}

#[tokio::test(start_paused = true)]
async fn three_members_keep_the_contract_through_one_that_follows() {
    let env = Env::simulated(1);
    let now = Mutex::default();
    let report = testing::run(&Three { env, now }).await;
    for (clause, verdict) in &report.verdicts {
        tell_of("raft, three members", clause, verdict);
    }
    assert!(
        report
            .verdicts
            .iter()
            .all(|(_, v)| *v == TestResult::Passed),
        "{report}"
    );
}

fn tell(clause: &testing::TestCase, verdict: &TestResult) {
    tell_of("raft", clause, verdict);
}

/// For `cargo xtask contract --table`.
fn tell_of(implementation: &str, clause: &testing::TestCase, verdict: &TestResult) {
    let verdict = match verdict {
        TestResult::Passed => "yes",
        TestResult::Skipped(_) => "-",
        _ => "NO",
    };
    eprintln!(
        "CLAUSE Store | {implementation} | {verdict} | {}",
        clause.name
    );
}

#[tokio::test(start_paused = true)]
async fn it_keeps_the_contract_on_a_disk_that_loses_its_power() {
    let env = Env::simulated(1);
    let now = Mutex::new((env.node("0", None), MemoryDisk::new()));
    let report = testing::run(&Simulated { env, now }).await;
    for (clause, verdict) in &report.verdicts {
        tell(clause, verdict);
    }
    assert!(
        report
            .verdicts
            .iter()
            .all(|(_, v)| *v == TestResult::Passed),
        "{report}"
    );
}

/// On the machine's disk, with its clock and with a thread of its own.
#[derive(Debug)]
struct Real {
    env: Env,
    now: Mutex<Option<(tempfile::TempDir, Arc<RaftStore>)>>,
}

#[async_trait]
impl Fixture for Real {
    async fn open(&self) -> Arc<dyn Store> {
        let dir = tempfile::tempdir().expect("a directory");
        let store = RaftStore::open(&self.env, dir.path(), small()).await;
        let store = Arc::new(store.expect("opens"));
        *self.now.lock().expect("not poisoned") = Some((dir, store.clone()));
        store
    }
    /// Not a crash but an orderly end: crashes of real processes are tested beside.
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        let (dir, store) = self
            .now
            .lock()
            .expect("not poisoned")
            .take()
            .expect("opened");
        store.close().await;
        let store = RaftStore::open(&self.env, dir.path(), small()).await;
        let store = Arc::new(store.expect("opens"));
        *self.now.lock().expect("not poisoned") = Some((dir, store.clone()));
        Some(store)
    }
    async fn advance(&self, time: Duration) {
        self.env.sleep(time).await;
    }
}

#[tokio::test]
async fn it_keeps_the_contract_on_a_real_disk() {
    let fixture = Real {
        env: Env::real(),
        now: Mutex::default(),
    };
    // leases are a matter of time, not of disks, and time on a loaded machine is nothing to test by
    for clause in testing::test_cases()
        .iter()
        .filter(|c| c.level != Level::Leases)
    {
        let verdict = testing::run_test_case(&fixture, clause).await;
        tell(clause, &verdict);
        assert_eq!(verdict, TestResult::Passed, "{}", clause.name);
    }
}
