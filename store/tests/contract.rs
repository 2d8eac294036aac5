//! The contract holds for the stores of this crate, and each of its clauses notices a store that breaks it.

mod liar;

use async_trait::async_trait;
use bytes::Bytes;
use liar::{Liar, lies};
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

/// What survives a crash of the fixture below: a list of records.
#[derive(Clone, Debug, Default)]
struct List(Arc<Mutex<Vec<Bytes>>>);

#[async_trait]
impl Journal for List {
    async fn read(&mut self, each: &mut (dyn FnMut(Bytes) -> Result<()> + Send)) -> Result<()> {
        let all = self.0.lock().expect("no test panics with it").clone();
        all.into_iter().try_for_each(each)
    }
    async fn append(&mut self, records: &[Bytes]) -> Result<()> {
        self.0
            .lock()
            .expect("no test panics with it")
            .extend_from_slice(records);
        Ok(())
    }
    async fn replace(&mut self, records: &mut (dyn Iterator<Item = Bytes> + Send)) -> Result<()> {
        *self.0.lock().expect("no test panics with it") = records.collect();
        Ok(())
    }
}

/// A store over a journal on a node that can lose its power; with a lie, if wanted.
#[derive(Debug)]
struct Durable {
    env: Env,
    now: Mutex<(Env, List)>,
    lie: Option<Liar>,
}

impl Durable {
    fn new(lie: Option<Liar>) -> Self {
        let env = Env::simulated(1);
        Self {
            now: Mutex::new((env.node("0", None), List::default())),
            env,
            lie,
        }
    }
    async fn start(&self, list: List) -> Arc<dyn Store> {
        let node = self.env.node("next", None);
        *self.now.lock().expect("no test panics with it") = (node.clone(), list.clone());
        let store = journal::open(&node, list, Limits::default())
            .await
            .expect("its own records");
        match &self.lie {
            None => Arc::new(store),
            Some(lie) => Arc::new(lie.with(Arc::new(store))),
        }
    }
}

#[async_trait]
impl Fixture for Durable {
    async fn open(&self) -> Arc<dyn Store> {
        self.start(List::default()).await
    }
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        let (node, list) = self.now.lock().expect("no test panics with it").clone();
        node.kill();
        if self.lie.as_ref().is_some_and(|l| l.forgets_the_last_write) {
            list.0.lock().expect("no test panics with it").pop();
        }
        Some(self.start(list).await)
    }
    async fn advance(&self, time: Duration) {
        self.env.sleep(time).await;
    }
}

/// For `cargo xtask contract --table`.
fn tell(implementation: &str, report: &testing::Report) {
    for (clause, verdict) in &report.verdicts {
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
}

#[tokio::test(start_paused = true)]
async fn the_store_in_memory_keeps_the_contract() {
    let report = testing::run(&Memory(Env::simulated(1))).await;
    tell("memory", &report);
    assert!(report.passed(), "{report}");
    let skipped = report
        .verdicts
        .iter()
        .filter(|(_, v)| matches!(v, TestResult::Skipped(_)));
    assert_eq!(skipped.count(), 4, "what is about crashes:\n{report}");
}

#[tokio::test(start_paused = true)]
async fn the_store_over_a_journal_keeps_the_whole_contract() {
    let report = testing::run(&Durable::new(None)).await;
    tell("journal", &report);
    assert!(
        report
            .verdicts
            .iter()
            .all(|(_, v)| *v == TestResult::Passed),
        "{report}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_lease_without_an_end_does_not_keep_others_from_theirs() {
    use std::time::Duration;
    let env = Env::simulated(1);
    let store = MemoryStore::new(&env);
    let leases = store.leases().expect("it has them");
    let endless = leases.grant(Duration::MAX, None).await.expect("grants");
    env.sleep(Duration::from_secs(1)).await;
    leases
        .grant(Duration::from_secs(1), None)
        .await
        .expect("grants");
    env.sleep(Duration::from_secs(2)).await;
    assert_eq!(leases.list().await.expect("lists"), [endless.id]);
}

#[tokio::test(start_paused = true)]
async fn every_clause_of_the_contract_catches_its_liar() {
    let lies = lies();
    for clause in testing::test_cases() {
        let (_, lie) = lies
            .iter()
            .find(|(name, _)| *name == clause.name)
            .unwrap_or_else(|| panic!("no liar for {}", clause.name));
        let verdict = testing::run_test_case(&Durable::new(Some(lie.clone())), clause).await;
        assert!(
            matches!(verdict, TestResult::Failed(_)),
            "{} believes it: {verdict:?}",
            clause.name
        );
        eprintln!("CLAUSE Store | liar | caught | {}", clause.name);
    }
    assert_eq!(lies.len(), testing::test_cases().len());
}
