//! The store as one master sees it: partitioned, lagging, or losing responses.

use crate::{
    faults::{Fault, Faults},
    lock,
};
use async_trait::async_trait;
use futures::StreamExt;
use luthier::{
    env::{Env, Rng},
    store::{
        Error, ErrorKind, Leases, RangeRequest, RangeResponse, Result, Revision, Store,
        StoreStatus, Txn, TxnResponse, WatchRequest, WatchStream,
    },
};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

/// Time after which a call to an unreachable store fails.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct FaultyStore {
    env: Env,
    inner: Arc<dyn Store>,
    faults: Faults,
    master: usize,
    rng: Mutex<Rng>,
}

impl FaultyStore {
    pub(crate) fn new(env: Env, inner: Arc<dyn Store>, faults: Faults, master: usize) -> Self {
        Self {
            rng: Mutex::new(env.rng("faulty store")),
            env,
            inner,
            faults,
            master,
        }
    }

    async fn connect(&self, op: &'static str) -> Result<()> {
        let partition = Fault::StorePartition(self.master);
        if !self.faults.is_active(&partition) {
            return Ok(());
        }
        let healed = self
            .env
            .timeout(CALL_TIMEOUT, self.faults.ended(&partition));
        let healed = healed.await;
        healed.map_err(|_| Error::new(ErrorKind::Unavailable, op))
    }
}

#[async_trait]
impl Store for FaultyStore {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.connect("range").await?;
        self.inner.range(request).await
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        self.connect("txn").await?;
        let lossy = self.faults.is_active(&Fault::StoreLoss(self.master));
        let draw = lossy.then(|| lock(&self.rng).below(4));
        let indeterminate = Error::new(ErrorKind::Indeterminate, "txn");
        match draw {
            Some(0) => Err(indeterminate),
            Some(1) => self.inner.txn(txn).await.and(Err(indeterminate)),
            _ => self.inner.txn(txn).await,
        }
    }

    async fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        self.connect("watch").await?;
        let faults = self.faults.clone();
        let master = self.master;
        let changes = self.inner.watch(request).await?.then(move |item| {
            let faults = faults.clone();
            async move {
                faults.ended(&Fault::StorePartition(master)).await;
                faults.ended(&Fault::StaleStoreWatch(master)).await;
                item
            }
        });
        Ok(Box::pin(changes))
    }

    async fn compact(&self, revision: Revision) -> Result<()> {
        self.connect("compact").await?;
        self.inner.compact(revision).await
    }

    async fn status(&self) -> Result<StoreStatus> {
        self.connect("status").await?;
        self.inner.status().await
    }

    async fn progress(&self) -> Result<()> {
        self.connect("progress").await?;
        self.inner.progress().await
    }

    fn leases(&self) -> Option<&dyn Leases> {
        self.inner.leases()
    }
}
