//! Runs the contract against the stores of this crate, and checks that each contract test detects a
//! faulty store.

mod faulty_store;

use async_trait::async_trait;
use bytes::Bytes;
use faulty_store::{FaultyStore, faulty_stores};
use luthier_env::Env;
use luthier_store::{
    Limits, MemoryStore, Result, Store,
    journal::{self, Journal},
    testing::{self, Fixture, TestResult},
};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

#[derive(Debug)]
struct Memory(Env);

#[async_trait]
impl Fixture for Memory {
    async fn open(&self) -> Arc<dyn Store> {
        Arc::new(MemoryStore::new(&self.0))
    }
    async fn advance(&self, time: Duration) {
        self.0.sleep(time).await;
    }
}

/// An in-memory journal that survives the simulated crashes of [`Durable`].
#[derive(Clone, Debug, Default)]
struct MemoryJournal(Arc<Mutex<Vec<Bytes>>>);

#[async_trait]
impl Journal for MemoryJournal {
    async fn read(&mut self, each: &mut (dyn FnMut(Bytes) -> Result<()> + Send)) -> Result<()> {
        let all = self.0.lock().expect("mutex poisoned").clone();
        all.into_iter().try_for_each(each)
    }
    async fn append(&mut self, records: &[Bytes]) -> Result<()> {
        self.0
            .lock()
            .expect("mutex poisoned")
            .extend_from_slice(records);
        Ok(())
    }
    async fn replace(&mut self, records: &mut (dyn Iterator<Item = Bytes> + Send)) -> Result<()> {
        *self.0.lock().expect("mutex poisoned") = records.collect();
        Ok(())
    }
}

/// A fixture for a journal store on a node that can crash, with an optional fault.
#[derive(Debug)]
struct Durable {
    env: Env,
    now: Mutex<(Env, MemoryJournal)>,
    fault: Option<FaultyStore>,
}

impl Durable {
    fn new(fault: Option<FaultyStore>) -> Self {
        let env = Env::simulated(1);
        Self {
            now: Mutex::new((env.node("0", None), MemoryJournal::default())),
            env,
            fault,
        }
    }
    async fn start(&self, list: MemoryJournal) -> Arc<dyn Store> {
        let node = self.env.node("next", None);
        *self.now.lock().expect("mutex poisoned") = (node.clone(), list.clone());
        let store = journal::open(&node, list, Limits::default())
            .await
            .expect("failed to open the journal");
        match &self.fault {
            None => Arc::new(store),
            Some(fault) => Arc::new(fault.with(Arc::new(store))),
        }
    }
}

#[async_trait]
impl Fixture for Durable {
    async fn open(&self) -> Arc<dyn Store> {
        self.start(MemoryJournal::default()).await
    }
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        let (node, list) = self.now.lock().expect("mutex poisoned").clone();
        node.kill();
        if self.fault.as_ref().is_some_and(|l| l.loses_last_write) {
            list.0.lock().expect("mutex poisoned").pop();
        }
        Some(self.start(list).await)
    }
    async fn advance(&self, time: Duration) {
        self.env.sleep(time).await;
    }
}

/// Prints the results in the format that `cargo xtask contract --table` parses.
fn print_results(implementation: &str, report: &testing::Report) {
    for (case, result) in &report.verdicts {
        let result = match result {
            TestResult::Passed => "yes",
            TestResult::Skipped(_) => "-",
            _ => "NO",
        };
        eprintln!("CLAUSE Store | {implementation} | {result} | {}", case.name);
    }
}

#[tokio::test(start_paused = true)]
async fn memory_store_passes_the_contract() {
    testing::verify(&Memory(Env::simulated(1)))
        .await
        .assert_passed();

    // `run` also returns the test cases, which the table needs.
    let report = testing::run(&Memory(Env::simulated(1))).await;
    print_results("memory", &report);
    assert!(report.passed(), "{report}");
    let skipped = report
        .verdicts
        .iter()
        .filter(|(_, v)| matches!(v, TestResult::Skipped(_)));
    assert_eq!(
        skipped.count(),
        4,
        "only durability tests may be skipped:\n{report}"
    );
}

#[tokio::test(start_paused = true)]
async fn journal_store_passes_the_whole_contract() {
    let report = testing::run(&Durable::new(None)).await;
    print_results("journal", &report);
    assert!(
        report
            .verdicts
            .iter()
            .all(|(_, v)| *v == TestResult::Passed),
        "{report}"
    );
}

#[tokio::test(start_paused = true)]
async fn lease_with_maximum_ttl_does_not_block_expiry_of_others() {
    use std::time::Duration;
    let env = Env::simulated(1);
    let store = MemoryStore::new(&env);
    let leases = store.leases().expect("the store has no lease API");
    let endless = leases
        .grant(Duration::MAX, None)
        .await
        .expect("lease grant failed");
    env.sleep(Duration::from_secs(1)).await;
    leases
        .grant(Duration::from_secs(1), None)
        .await
        .expect("lease grant failed");
    env.sleep(Duration::from_secs(2)).await;
    assert_eq!(leases.list().await.expect("list failed"), [endless.id]);
}

#[tokio::test(start_paused = true)]
async fn every_contract_test_detects_its_faulty_store() {
    let faulty_stores = faulty_stores();
    for case in testing::test_cases() {
        let (_, fault) = faulty_stores
            .iter()
            .find(|(name, _)| *name == case.name)
            .unwrap_or_else(|| panic!("no faulty store for {}", case.name));
        let result = testing::run_test_case(&Durable::new(Some(fault.clone())), case).await;
        assert!(
            matches!(result, TestResult::Failed(_)),
            "{} missed the fault: {result:?}",
            case.name
        );
        eprintln!("CLAUSE Store | liar | caught | {}", case.name);
    }
    assert_eq!(faulty_stores.len(), testing::test_cases().len());
}
