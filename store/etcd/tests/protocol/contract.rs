//! The store contract, run against the client with our server.

use crate::contract_table::print_results;
use crate::test_server::{TestServer, serve};
use async_trait::async_trait;
use futures::{StreamExt, stream};
use luthier_env::Env;
use luthier_store::{
    Store,
    testing::{self, Fixture, TestResult},
};
use luthier_store_etcd::ServerOptions;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

#[derive(Debug, Default)]
struct OwnServer(Mutex<Option<TestServer>>);

#[async_trait]
impl Fixture for OwnServer {
    async fn open(&self) -> Arc<dyn Store> {
        let server = serve(ServerOptions::default()).await;
        let store = server.connect().await;
        *self.0.lock().expect("not poisoned") = Some(server); // Stops the previous server.
        Arc::new(store)
    }
    async fn advance(&self, time: Duration) {
        Env::real().sleep(time).await;
    }
}

#[tokio::test]
async fn client_passes_store_contract_against_own_server() {
    luthier_lab::pace_clock!();
    // Four at a time, because they mostly wait for leases.
    let verdicts = stream::iter(testing::strict_test_cases()).map(|case| async move {
        let fixture = OwnServer::default();
        (*case, testing::run_test_case(&fixture, case).await)
    });
    let mut report = testing::Report::default();
    report.verdicts = verdicts.buffered(4).collect().await;

    print_results("etcd protocol", &report);
    assert!(report.passed(), "{report}");
    let skipped = |v: &TestResult| matches!(v, TestResult::Skipped(_));
    let skipped = report.verdicts.iter().filter(|(_, v)| skipped(v));
    assert_eq!(
        skipped.count(),
        7,
        "only the tests of crashes and storage faults are skipped:\n{report}"
    );
}
