//! The store contract, run against the client with etcd.

use crate::contract_table::print_results;
use crate::etcd::Etcd;
use async_trait::async_trait;
use futures::{StreamExt, stream};
use luthier_env::Env;
use luthier_lab::require;
use luthier_store::{
    Store,
    testing::{self, Fixture, Report, TestResult},
};
use luthier_store_etcd::{ClientOptions, EtcdStore};
use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Connects, retrying until the server listens.
async fn connect(env: &Env, url: &str) -> Arc<dyn Store> {
    let deadline = env.now() + START_TIMEOUT;
    while env.now() < deadline {
        match EtcdStore::connect(env, ClientOptions::new([url])).await {
            Ok(store) => return Arc::new(store),
            Err(_) => env.sleep(Duration::from_millis(25)).await,
        }
    }
    panic!("no server at {url}");
}

#[derive(Debug)]
struct RealEtcd {
    env: Env,
    program: PathBuf,
    current: Mutex<Option<Etcd>>,
}

#[async_trait]
impl Fixture for RealEtcd {
    async fn open(&self) -> Arc<dyn Store> {
        let etcd = Etcd::start(&self.program);
        let url = etcd.url.clone();
        *self.current.lock().expect("not poisoned") = Some(etcd);
        connect(&self.env, &url).await
    }
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        let url = self
            .current
            .lock()
            .expect("not poisoned")
            .as_ref()?
            .url
            .clone();
        // A single etcd 3.5.1 can acknowledge a write before it is in the WAL (etcd#14370), and
        // takes the next one only after that. A lease grant is such a write, and uses no revision.
        let store = connect(&self.env, &url).await;
        let barrier = store.leases()?.grant(Duration::from_secs(60), None).await;
        barrier.expect("the lease is granted");
        let url = {
            let mut current = self.current.lock().expect("not poisoned");
            let etcd = current.as_mut().expect("etcd was started");
            etcd.restart();
            etcd.url.clone()
        };
        Some(connect(&self.env, &url).await)
    }
    async fn advance(&self, time: Duration) {
        self.env.sleep(time).await;
    }
}

/// Runs four cases at a time, each with its own etcd. They mostly wait for elections and leases.
async fn over_etcd(version: &str) {
    let program = &require::program(&format!("etcd-{version}"));
    let verdicts = stream::iter(testing::strict_test_cases()).map(|case| async move {
        let fixture = RealEtcd {
            env: Env::real(),
            program: program.clone(),
            current: Mutex::default(),
        };
        (*case, testing::run_test_case(&fixture, case).await)
    });
    let mut report = Report::default();
    report.verdicts = verdicts.buffered(4).collect().await;

    print_results(&format!("etcd {version}"), &report);
    assert!(report.passed(), "{report}");
    let progress = |v: &TestResult| {
        matches!(
            v,
            TestResult::Passed | TestResult::Skipped("progress" | "storage faults")
        )
    };
    assert!(
        report.verdicts.iter().all(|(_, v)| progress(v)),
        "only progress and storage faults may be skipped:\n{report}"
    );
}

#[tokio::test]
async fn client_passes_store_contract_against_etcd_3_4() {
    over_etcd("3.4").await;
}

#[tokio::test]
async fn client_passes_store_contract_against_etcd_3_5() {
    over_etcd("3.5").await;
}
