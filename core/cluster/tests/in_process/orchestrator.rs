//! Tests of `luthier::orchestrator`, over a store behind the simulated network.

mod election;
mod leased_key;
mod mirror;
mod scheduling;

use luthier::{
    async_trait,
    env::Env,
    sim::{Network, Sim},
    store::{
        MemoryStore, RangeRequest, RangeResponse, Result, Revision, Store, StoreStatus, Txn,
        TxnResponse, WatchRequest, WatchStream,
    },
};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

struct World {
    env: Env,
    network: Network,
    store: Arc<dyn Store>,
}

impl World {
    /// Returns a node and its connection to the store, which runs on the node `db`.
    fn node(&self, name: &str) -> (Env, Arc<dyn Store>) {
        let store = self.network.store(name, "db", self.store.clone());
        (self.env.node(name, None), store)
    }

    async fn sleep(&self, seconds: u64) {
        self.env.sleep(Duration::from_secs(seconds)).await;
    }
}

/// Runs `test`, which must end within a virtual hour.
fn run(seed: u64, test: impl AsyncFnOnce(World) + Send) {
    luthier::sim::run(seed, async move |Sim { env, network, .. }| {
        let world = World {
            store: Arc::new(MemoryStore::new(&env)),
            env: env.clone(),
            network,
        };
        let limit = Duration::from_secs(3600);
        env.timeout(limit, test(world))
            .await
            .expect("the test should end");
    });
}

/// A store without leases, whose backend can be replaced.
#[derive(Debug)]
struct Replaceable(Mutex<Arc<dyn Store>>);

impl Replaceable {
    fn new(store: Arc<dyn Store>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(store)))
    }

    fn backend(&self) -> Arc<dyn Store> {
        self.0.lock().expect("no holder should panic").clone()
    }
}

#[async_trait]
impl Store for Replaceable {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.backend().range(request).await
    }
    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        self.backend().txn(txn).await
    }
    async fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        self.backend().watch(request).await
    }
    async fn compact(&self, revision: Revision) -> Result<()> {
        self.backend().compact(revision).await
    }
    async fn status(&self) -> Result<StoreStatus> {
        self.backend().status().await
    }
}
