//! The contract of `Store`, directly and through a pooler.

use crate::{connect, until};
use async_trait::async_trait;
use futures::{StreamExt, stream};
use luthier_env::{Env, lock};
use luthier_lab::{
    output,
    postgres::{PgBouncer, Postgres},
};
use luthier_store::{
    Store,
    testing::{self, Fixture, Level, TestCase, TestResult},
};
use std::{
    process::Command,
    sync::{Arc, Mutex},
    time::Duration,
};

/// One schema of a database.
#[derive(Debug)]
struct Schema<'a> {
    server: &'a Mutex<Postgres>,
    /// Held during a login. The cases share a thread, on which unoptimized SCRAM takes so long
    /// that eight logins at once exceed the store's timeout on a busy machine.
    login: &'a tokio::sync::Mutex<()>,
    name: String,
    url: String,
}

#[async_trait]
impl Fixture for Schema<'_> {
    async fn open(&self) -> Arc<dyn Store> {
        let _turn = self.login.lock().await;
        Arc::new(connect(&self.url).await)
    }

    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        lock(self.server).kill();
        lock(self.server).resume();

        // A pooler refuses clients for a second after it has found its server gone.
        let database = self.url.split_once('?')?.0.to_owned();
        until("the database is back", async move || {
            let mut psql = Command::new("/usr/lib/postgresql/15/bin/psql");
            output(psql.args(["-Xc", "SELECT", &database])).is_ok()
        })
        .await;
        Some(self.open().await)
    }

    async fn break_storage(&self) -> bool {
        let name = &self.name;
        lock(self.server).sql(&format!("UPDATE {name}.journal SET id = id # 1"));
        true
    }

    async fn advance(&self, time: Duration) {
        Env::real().sleep(time).await;
    }
}

async fn verify(server: Postgres, url: &str, implementation: &str) {
    // The store must be durable whatever the database's default is.
    server.configure("synchronous_commit", "off");
    server.configure("wal_writer_delay", "10s");
    let server = &Mutex::new(server);
    let login = &tokio::sync::Mutex::new(());
    let run = async |(index, case): (usize, &TestCase)| {
        let schema = Schema {
            server,
            login,
            name: format!("case_{index}"),
            url: format!("{url}?schema=case_{index}"),
        };
        (case.name, testing::run_test_case(&schema, case).await)
    };

    // Most cases wait for leases or logins, and can share the server. A crash would hit them all.
    let cases = testing::strict_test_cases().iter().enumerate();
    let (crashing, others): (Vec<_>, Vec<_>) =
        cases.partition(|(_, case)| case.level == Level::Durability);
    let mut results: Vec<_> = stream::iter(others).map(run).buffered(8).collect().await;
    results.extend(stream::iter(crashing).then(run).collect::<Vec<_>>().await);

    for (name, result) in &results {
        let word = if *result == TestResult::Passed {
            "yes"
        } else {
            "NO"
        };
        eprintln!("CLAUSE Store | {implementation} | {word} | {name}");
    }
    results.retain(|(_, result)| *result != TestResult::Passed);
    assert_eq!(results, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn store_passes_the_whole_contract() {
    let server = Postgres::start();
    let url = server.url();
    verify(server, &url, "postgres").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn store_passes_the_whole_contract_through_pgbouncer() {
    let server = Postgres::start();
    let pooler = PgBouncer::start(&server);
    verify(server, &pooler.url(), "pgbouncer").await;
}
