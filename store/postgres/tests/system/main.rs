//! Tests against Debian's PostgreSQL and PgBouncer.
#![allow(clippy::unwrap_used, reason = "tests")]

mod checkpoints;
mod contract;
mod linearizability;
mod opening;
mod outages;
mod time_travel;
mod tls;

use luthier_env::{Env, error_chain};
use luthier_lab::{postgres::PASSWORD, wait};
use luthier_store::{Result, Store, StoreExt};
use luthier_store_postgres::PostgresStore;
use std::time::Duration;

/// A limit that only a hang reaches.
const PATIENCE: Duration = Duration::from_secs(120);

async fn try_connect(url: &str) -> Result<PostgresStore> {
    PostgresStore::connect(&Env::real(), url.parse()?).await
}

async fn connect(url: &str) -> PostgresStore {
    let connected = try_connect(url).await;
    connected.unwrap_or_else(|error| panic!("{}", error_chain(&error)))
}

/// Returns the text of the error with which `url` is refused.
async fn refusal(url: &str) -> String {
    let error = try_connect(url).await.expect_err("the store has opened");
    assert!(!format!("{error:?}").contains(PASSWORD), "{error:?}");
    error_chain(&error)
}

async fn value(store: &dyn Store, key: &'static str) -> Option<String> {
    let found = store.get(key).await.expect("the read should succeed");
    found.map(|kv| String::from_utf8_lossy(&kv.value).into_owned())
}

async fn until(what: &str, holds: impl AsyncFnMut() -> bool) {
    let env = Env::real();
    let interval = Duration::from_millis(20);
    wait::until(what, PATIENCE, interval, |time| env.sleep(time), holds).await;
}

async fn within_patience<T>(work: impl Future<Output = T>) -> T {
    let done = Env::real().timeout(PATIENCE, work).await;
    done.expect("the test should not hang")
}
