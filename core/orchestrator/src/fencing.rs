//! A store that accepts writes only during one term of leadership.

use async_trait::async_trait;
use luthier_core::Leadership;
use luthier_store::{
    Compare, CompareOp, CompareTarget, Error, ErrorKind, KeyRange, Leases, OpResponse,
    RangeRequest, RangeResponse, Result, Revision, Store, StoreStatus, Txn, TxnResponse,
    WatchRequest, WatchStream,
};
use std::sync::Arc;

/// A [`Store`] whose transactions write only while a term of a
/// [`StoreElector`](super::StoreElector) lasts.
///
/// ```
/// use luthier_core::Elector;
/// use luthier_env::Env;
/// use luthier_orchestrator::{FencedStore, StoreElector};
/// use luthier_store::{ErrorKind, MemoryStore, StoreExt};
///
/// # tokio::runtime::Builder::new_current_thread().enable_time()
/// #     .start_paused(true).build().unwrap().block_on(async {
/// let env = Env::simulated(1);
/// let store = std::sync::Arc::new(MemoryStore::new(&env));
/// let elector = StoreElector::new(&env, store.clone(), "leader", "a")?;
/// let fenced = FencedStore::new(store.clone(), &elector.elected().await);
/// fenced.put("k", "in time").await?;
/// store.delete("leader").await?;
/// assert_eq!(fenced.put("k", "late").await.unwrap_err().kind(), &ErrorKind::Fenced);
/// # Ok::<_, luthier_store::Error>(()) }).unwrap();
/// ```
///
/// # Guarantees
/// The store checks the term in the same transaction as the write, so no write is applied after a
/// successor was elected, however long it was delayed. A rejected write fails with
/// [`Fenced`](ErrorKind::Fenced) and cancels [`Leadership::lost`].
///
/// # Assumptions
/// The election's key is in the same store.
///
/// # Caveats
/// Reads, watches, compaction and leases are not fenced. The other optional APIs are not offered.
#[derive(Clone, Debug)]
pub struct FencedStore {
    store: Arc<dyn Store>,
    term: Leadership,
}

impl FencedStore {
    /// Wraps `store` for the leader of `term`.
    pub fn new(store: impl Store, term: &Leadership) -> Self {
        Self {
            store: Arc::new(store),
            term: term.clone(),
        }
    }

    fn fenced(&self) -> Error {
        self.term.lost.cancel();
        Error::new(ErrorKind::Fenced, "txn").with_subject(format!("of {}", self.term.holder))
    }
}

/// Returns the condition that the election's key is still the one that started `term`.
pub(super) fn is_current(term: &Leadership) -> Compare {
    let created = CompareTarget::Created(Revision(term.transitions));
    Compare::new(KeyRange::one(term.lease.clone()), CompareOp::Equal, created)
}

#[async_trait]
impl Store for FencedStore {
    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        if !txn.writes() {
            return self.store.txn(txn).await;
        }
        // No key is created at revision 0, but the condition would hold for a missing one.
        if self.term.lost.is_cancelled() || self.term.transitions == 0 {
            return Err(self.fenced());
        }
        let guarded = Txn::new().when(is_current(&self.term)).then(txn);
        let mut response = self.store.txn(guarded).await?;
        match response.responses.pop() {
            _ if !response.succeeded => Err(self.fenced()),
            Some(OpResponse::Txn(inner)) => Ok(TxnResponse::new(
                inner.succeeded,
                response.revision,
                inner.responses,
            )),
            _ => Err(Error::new(ErrorKind::Indeterminate, "txn")
                .with_source("the store returned no response for a nested transaction")),
        }
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.store.range(request).await
    }

    async fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        self.store.watch(request).await
    }

    async fn compact(&self, revision: Revision) -> Result<()> {
        self.store.compact(revision).await
    }

    async fn status(&self) -> Result<StoreStatus> {
        self.store.status().await
    }

    async fn progress(&self) -> Result<()> {
        self.store.progress().await
    }

    async fn failed(&self) -> Error {
        self.store.failed().await
    }

    fn leases(&self) -> Option<&dyn Leases> {
        self.store.leases()
    }

    fn skipped_revisions(&self) -> luthier_store::SkippedRevisions {
        self.store.skipped_revisions()
    }
}
