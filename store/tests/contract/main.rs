//! Runs the contract against the stores of this crate, and checks that each contract test detects a
//! faulty store.

mod faulty_store;
mod journals;

use async_trait::async_trait;
use faulty_store::{FaultyStore, faulty_stores};
use journals::{Fault, MemoryJournal};
use luthier_env::{
    Env,
    contract::{Report, Status},
    lock,
};
use luthier_store::{
    Limits, MemoryStore, Store, journal,
    testing::{self, Fixture, TestResult},
};
use std::{
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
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
        let fault = self.fault.as_ref().and_then(|store| store.journal);
        self.start(MemoryJournal::new(fault)).await
    }
    async fn break_storage(&self) -> bool {
        lock(&self.now).1.is_broken.store(true, Relaxed);
        true
    }
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        let (node, list) = self.now.lock().expect("mutex poisoned").clone();
        node.kill();
        if self.fault.as_ref().is_some_and(|l| l.loses_last_write) {
            lock(&list.records).pop();
        }
        Some(self.start(list).await)
    }
    async fn advance(&self, time: Duration) {
        self.env.sleep(time).await;
    }
}

/// Asserts that no test failed, and prints the results for `cargo xtask contract --table`.
fn assert_passed(implementation: &str, report: &Report, expected_skips: usize) {
    report.assert_passed();
    let mut skips = 0;
    for (name, status) in report.results() {
        let has_run = *status == Status::Passed;
        skips += usize::from(!has_run);
        let result = if has_run { "yes" } else { "-" };
        eprintln!("CLAUSE Store | {implementation} | {result} | {name}");
    }
    assert_eq!(skips, expected_skips, "{report}");
}

#[tokio::test(start_paused = true)]
async fn memory_store_passes_the_contract_except_for_durability() {
    let fixture = Memory(Env::simulated(1));
    assert_passed("memory", &testing::verify_strict(&fixture).await, 7);

    let basic = testing::run(&fixture).await;
    assert!(basic.passed(), "{basic}");
}

#[tokio::test(start_paused = true)]
async fn journal_store_passes_the_whole_contract() {
    let report = testing::verify_strict(&Durable::new(None)).await;
    assert_passed("journal", &report, 0);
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
    for case in testing::strict_test_cases() {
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
    assert_eq!(faulty_stores.len(), testing::strict_test_cases().len());
}

#[tokio::test(start_paused = true)]
async fn basic_level_detects_a_journal_whose_replace_loses_everything() {
    let loses_all = |store: &FaultyStore| matches!(store.journal, Some(Fault::ReplacesWithNothing));
    let mut faults = faulty_stores().into_iter().map(|(_, store)| store);

    let report = testing::run(&Durable::new(faults.find(loses_all))).await;

    let failure = "what_was_acknowledged_survives_a_crash: FAILED";
    assert!(report.to_string().contains(failure), "{report}");
}
