//! Runs the `Store` contract on a simulated disk with power loss, on three members, and on a real
//! disk.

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
struct SimulatedDisk {
    env: Env,
    now: Mutex<(Env, MemoryDisk)>,
}

impl SimulatedDisk {
    async fn start(&self, disk: MemoryDisk) -> Arc<dyn Store> {
        let node = self.env.node("next", None);
        *self.now.lock().expect("mutex poisoned") = (node.clone(), disk.clone());
        let store = RaftStore::open_on(&node, Arc::new(disk), small()).await;
        Arc::new(store.expect("failed to open the store"))
    }
}

#[async_trait]
impl Fixture for SimulatedDisk {
    async fn open(&self) -> Arc<dyn Store> {
        self.start(MemoryDisk::new()).await
    }
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        let (node, disk) = self.now.lock().expect("mutex poisoned").clone();
        node.kill();
        let left = disk.after_crash(&mut Rng::new(1));
        Some(self.start(left).await)
    }
    async fn break_storage(&self) -> bool {
        let (_, disk) = &*self.now.lock().expect("mutex poisoned");
        disk.fail(Some(std::io::ErrorKind::Other));
        true
    }
    async fn advance(&self, time: Duration) {
        self.env.sleep(time).await;
    }
}

/// A three-member cluster, accessed through the last member to join, which is a follower.
#[derive(Debug)]
struct ThreeMembers {
    env: Env,
    now: Mutex<(Vec<Env>, Vec<MemoryDisk>)>,
}

impl ThreeMembers {
    async fn start(&self, disks: Vec<MemoryDisk>) -> Arc<dyn Store> {
        let node = |i| self.env.node(&format!("member {i}"), None);
        let nodes: Vec<_> = (0..3).map(node).collect();
        *self.now.lock().expect("mutex poisoned") = (nodes.clone(), disks.clone());
        let network = SimulatedNetwork::new(&self.env);
        let open = async |(i, disk): (usize, MemoryDisk)| {
            let name = i.to_string();
            let network = Network::new(network.at(&name), name);
            let network = network.with_join((i > 0).then_some("0"));
            let store = RaftStore::open_member(&nodes[i], Arc::new(disk), small(), network).await;
            store.expect("failed to open the store")
        };
        let opened = disks.into_iter().enumerate().map(open);
        let mut stores = futures::future::join_all(opened).await;
        let follower = stores.pop().expect("no member was opened");
        while follower
            .members()
            .await
            .expect("request failed")
            .iter()
            .filter(|m| m.votes)
            .count()
            < 3
        {
            self.env.sleep(Duration::from_millis(100)).await;
        }
        // Keep the other members alive for as long as their node runs.
        let keep = async move {
            std::future::pending::<()>().await;
            drop(stores);
        };
        nodes[0].spawn("others", keep).detach();
        Arc::new(follower)
    }
}

#[async_trait]
impl Fixture for ThreeMembers {
    async fn open(&self) -> Arc<dyn Store> {
        self.start(vec![
            MemoryDisk::new(),
            MemoryDisk::new(),
            MemoryDisk::new(),
        ])
        .await
    }
    async fn break_storage(&self) -> bool {
        let (_, disks) = &*self.now.lock().expect("mutex poisoned");
        disks[2].fail(Some(std::io::ErrorKind::Other));
        true
    }
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        let (nodes, disks) = self.now.lock().expect("mutex poisoned").clone();
        nodes.iter().for_each(Env::kill);
        let mut rng = Rng::new(1);
        let left = disks.iter().map(|d| d.after_crash(&mut rng));
        Some(self.start(left.collect()).await)
    }
    async fn advance(&self, time: Duration) {
        self.env.sleep(time).await;
    }
}

#[tokio::test(start_paused = true)]
async fn three_members_pass_the_contract_through_a_follower() {
    let env = Env::simulated(1);
    let now = Mutex::default();
    assert_passes_every_test("raft, three members", &ThreeMembers { env, now }).await;
}

#[tokio::test(start_paused = true)]
async fn member_without_a_quorum_has_not_failed() {
    let fixture = ThreeMembers {
        env: Env::simulated(1),
        now: Mutex::default(),
    };
    let store = fixture.open().await;
    let (nodes, _) = fixture.now.lock().expect("mutex poisoned").clone();
    nodes[..2].iter().for_each(Env::kill);

    store.status().await.expect_err("there is no quorum");
    let failed = fixture
        .env
        .timeout(Duration::from_secs(600), store.failed());
    assert!(failed.await.is_err());
}

async fn assert_passes_every_test(implementation: &str, fixture: &dyn Fixture) {
    for case in testing::strict_test_cases() {
        let result = testing::run_test_case(fixture, case).await;
        print_result_for(implementation, case, &result);
        assert_eq!(result, TestResult::Passed, "{}", case.name);
    }
}

fn print_result(case: &testing::TestCase, result: &TestResult) {
    print_result_for("raft", case, result);
}

/// Prints a result in the format that `cargo xtask contract --table` parses.
fn print_result_for(implementation: &str, case: &testing::TestCase, result: &TestResult) {
    let result = match result {
        TestResult::Passed => "yes",
        TestResult::Skipped(_) => "-",
        _ => "NO",
    };
    eprintln!("CLAUSE Store | {implementation} | {result} | {}", case.name);
}

#[tokio::test(start_paused = true)]
async fn single_member_passes_the_contract_with_power_loss() {
    let env = Env::simulated(1);
    let now = Mutex::new((env.node("0", None), MemoryDisk::new()));
    assert_passes_every_test("raft", &SimulatedDisk { env, now }).await;
}

/// A store with a real disk, clock and thread.
#[derive(Debug)]
struct RealDirectory {
    env: Env,
    now: Mutex<Option<(tempfile::TempDir, Arc<RaftStore>)>>,
}

#[async_trait]
impl Fixture for RealDirectory {
    async fn open(&self) -> Arc<dyn Store> {
        let dir = tempfile::tempdir().expect("failed to create the directory");
        let store = RaftStore::open(&self.env, dir.path(), small()).await;
        let store = Arc::new(store.expect("failed to open the store"));
        *self.now.lock().expect("mutex poisoned") = Some((dir, store.clone()));
        store
    }
    /// Closes the store cleanly. The `crashes` tests cover crashes of real processes.
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        let (dir, store) = self
            .now
            .lock()
            .expect("mutex poisoned")
            .take()
            .expect("no store is open");
        store.close().await;
        let store = RaftStore::open(&self.env, dir.path(), small()).await;
        let store = Arc::new(store.expect("failed to open the store"));
        *self.now.lock().expect("mutex poisoned") = Some((dir, store.clone()));
        Some(store)
    }
    async fn advance(&self, time: Duration) {
        self.env.sleep(time).await;
    }
}

#[tokio::test]
async fn single_member_passes_the_contract_on_a_real_disk() {
    let fixture = RealDirectory {
        env: Env::real(),
        now: Mutex::default(),
    };
    // Skip leases: they do not depend on the disk, and real time is unreliable on a loaded machine.
    for case in testing::strict_test_cases()
        .iter()
        .filter(|c| c.level != Level::Leases && c.name != "broken_storage_fails_the_store")
    {
        let result = testing::run_test_case(&fixture, case).await;
        print_result(case, &result);
        assert_eq!(result, TestResult::Passed, "{}", case.name);
    }
}
