//! The store over redb keeps every level of the contract.

use async_trait::async_trait;
use luthier_env::Env;
use luthier_example_redb_journal::RedbJournal;
use luthier_store::{
    Limits, Store,
    journal::{self, Journal},
    testing::{self, Fixture, Verdict},
};
use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};
use tempfile::TempDir;

#[derive(Debug)]
struct Files {
    env: Env,
    dir: TempDir,
    /// Each stays open, so that no database is closed in good order.
    stores: Mutex<Vec<Arc<dyn Store>>>,
}

impl Files {
    /// The file of the next store, or of the one so many before it.
    fn file(&self, back: usize) -> PathBuf {
        let count = self.stores.lock().expect("not poisoned").len();
        self.dir.path().join((count - back).to_string())
    }
}

#[async_trait]
impl Fixture for Files {
    async fn open(&self) -> Arc<dyn Store> {
        let records = RedbJournal::open(&self.env, &self.file(0)).expect("a database");
        let store = journal::open(&self.env, records, Limits::default()).await;
        let store = Arc::new(store.expect("its own records"));
        self.stores
            .lock()
            .expect("not poisoned")
            .push(store.clone());
        store
    }

    /// A copy of the open file is what a killed process leaves.
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        std::fs::copy(self.file(1), self.file(0)).expect("copied");
        Some(self.open().await)
    }

    async fn advance(&self, time: Duration) {
        self.env.sleep(time).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_store_over_redb_keeps_the_whole_contract() {
    let files = Files {
        env: Env::simulated(1),
        dir: tempfile::tempdir().expect("a directory"),
        stores: Mutex::default(),
    };
    for (clause, verdict) in testing::run(&files).await.verdicts {
        assert_eq!(verdict, Verdict::Passed, "{}", clause.name);
        eprintln!("CLAUSE Store | redb | yes | {}", clause.name);
    }
}

/// No clause writes enough for the store to shorten its journal.
#[tokio::test(start_paused = true)]
async fn replaced_records_are_gone_and_later_ones_follow() -> luthier_store::Result<()> {
    let dir = tempfile::tempdir().expect("a directory");
    let mut journal = RedbJournal::open(&Env::simulated(1), &dir.path().join("db"))?;
    journal
        .append(&["a".into(), "b".into(), "c".into()])
        .await?;
    journal.replace(&mut ["d".into()].into_iter()).await?;
    journal.append(&["e".into()]).await?;
    let mut found = vec![];
    journal
        .read(&mut |record| {
            found.push(record);
            Ok(())
        })
        .await?;
    assert_eq!(found, ["d", "e"]);
    Ok(())
}
