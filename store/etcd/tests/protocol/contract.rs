//! The client end keeps the contract of a store: over our own server end, and over etcd.

use crate::etcd::{self, Etcd};
use crate::served::{Served, serve};
use async_trait::async_trait;
use luthier_env::Env;
use luthier_store::{
    Store,
    testing::{self, Fixture, Report, Verdict},
};
use luthier_store_etcd::{ClientOptions, EtcdStore, ServerOptions};
use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

/// A server may take a while to listen.
async fn connect(env: &Env, url: &str) -> Arc<dyn Store> {
    for _ in 0..400 {
        match EtcdStore::connect(env, ClientOptions::new([url])).await {
            Ok(store) => return Arc::new(store),
            Err(_) => env.sleep(Duration::from_millis(25)).await,
        }
    }
    panic!("nothing answers at {url}");
}

/// For `cargo xtask contract --table`.
fn tell(implementation: &str, report: &Report) {
    for (clause, verdict) in &report.verdicts {
        let verdict = match verdict {
            Verdict::Passed => "yes",
            Verdict::Skipped(_) => "-",
            _ => "NO",
        };
        eprintln!(
            "CLAUSE Store | {implementation} | {verdict} | {}",
            clause.name
        );
    }
}

#[derive(Debug, Default)]
struct Ours(Mutex<Option<Served>>);

#[async_trait]
impl Fixture for Ours {
    async fn open(&self) -> Arc<dyn Store> {
        let served = serve(ServerOptions::default()).await;
        let store = served.connect().await;
        *self.0.lock().expect("not poisoned") = Some(served); // the one before ends
        Arc::new(store)
    }
    async fn advance(&self, time: Duration) {
        Env::real().sleep(time).await;
    }
}

#[tokio::test]
async fn it_keeps_the_contract_over_our_server_end() {
    let report = testing::run(&Ours::default()).await;
    tell("etcd protocol", &report);
    assert!(report.passed(), "{report}");
    let skipped = |v: &Verdict| matches!(v, Verdict::Skipped(_));
    let skipped = report.verdicts.iter().filter(|(_, v)| skipped(v));
    assert_eq!(skipped.count(), 4, "what is about crashes:\n{report}");
}

#[derive(Debug)]
struct Theirs {
    env: Env,
    program: PathBuf,
    now: Mutex<Option<Etcd>>,
}

#[async_trait]
impl Fixture for Theirs {
    async fn open(&self) -> Arc<dyn Store> {
        let etcd = Etcd::start(&self.program);
        let url = etcd.url.clone();
        *self.now.lock().expect("not poisoned") = Some(etcd);
        connect(&self.env, &url).await
    }
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        let url = self.now.lock().expect("not poisoned").as_ref()?.url.clone();
        // A single etcd 3.5.1 can acknowledge a write before it is in the WAL (etcd#14370), and
        // takes the next one only after that. A lease grant is such a write, and uses no revision.
        let store = connect(&self.env, &url).await;
        let barrier = store.leases()?.grant(Duration::from_secs(60), None).await;
        barrier.expect("granted");
        let url = {
            let mut now = self.now.lock().expect("not poisoned");
            let etcd = now.as_mut().expect("opened");
            etcd.restart();
            etcd.url.clone()
        };
        Some(connect(&self.env, &url).await)
    }
    async fn advance(&self, time: Duration) {
        self.env.sleep(time).await;
    }
}

async fn over_etcd(version: &str) {
    let Some(program) = etcd::program(&format!("etcd-{version}")) else {
        return;
    };
    let fixture = Theirs {
        env: Env::real(),
        program,
        now: Mutex::default(),
    };
    let report = testing::run(&fixture).await;
    tell(&format!("etcd {version}"), &report);
    assert!(report.passed(), "{report}");
    let progress = |v: &Verdict| matches!(v, Verdict::Passed | Verdict::Skipped("progress"));
    assert!(
        report.verdicts.iter().all(|(_, v)| progress(v)),
        "all but what came with later versions:\n{report}"
    );
}

#[tokio::test]
async fn it_keeps_the_contract_over_etcd_3_4() {
    over_etcd("3.4").await;
}

#[tokio::test]
async fn it_keeps_the_contract_over_etcd_3_5() {
    over_etcd("3.5").await;
}
