//! The store contract, run against a store on the redb journal.

use async_trait::async_trait;
use luthier_env::{Env, contract::Status};
use luthier_example_redb_journal::RedbJournal;
use luthier_store::{
    Limits, Store,
    journal::{self, Journal},
    testing::{self, Fixture},
};
use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};
use tempfile::TempDir;

#[derive(Debug)]
struct RedbFixture {
    env: Env,
    dir: TempDir,
    /// All stores opened so far. They stay open, so that no database is shut down cleanly.
    stores: Mutex<Vec<Arc<dyn Store>>>,
}

impl RedbFixture {
    /// Returns the file of the next store for 0, and of the previous store for 1.
    fn file(&self, back: usize) -> PathBuf {
        let count = self.stores.lock().expect("not poisoned").len();
        self.dir.path().join((count - back).to_string())
    }
}

#[async_trait]
impl Fixture for RedbFixture {
    async fn open(&self) -> Arc<dyn Store> {
        let records = RedbJournal::open(&self.env, &self.file(0)).expect("the database opens");
        let store = journal::open(&self.env, records, Limits::default()).await;
        let store = Arc::new(store.expect("the journal replays"));
        self.stores
            .lock()
            .expect("not poisoned")
            .push(store.clone());
        store
    }

    /// Simulates a crash by copying the file while the database is open.
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        std::fs::copy(self.file(1), self.file(0)).expect("the database file is copied");
        Some(self.open().await)
    }

    async fn advance(&self, time: Duration) {
        self.env.sleep(time).await;
    }
}

#[tokio::test(start_paused = true)]
async fn redb_store_passes_the_full_store_contract() {
    let fixture = RedbFixture {
        env: Env::simulated(1),
        dir: tempfile::tempdir().expect("a temporary directory is created"),
        stores: Mutex::default(),
    };
    let report = testing::verify(&fixture).await;
    for (name, status) in report.results() {
        assert_eq!(*status, Status::Passed, "{name}");
        eprintln!("CLAUSE Store | redb | yes | {name}");
    }
}

/// The contract tests write too little to make the store call `replace`.
#[tokio::test(start_paused = true)]
async fn replace_discards_old_records_and_append_continues_after_it() -> luthier_store::Result<()> {
    let dir = tempfile::tempdir().expect("a temporary directory is created");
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
