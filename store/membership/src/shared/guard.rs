//! A store that fails once it has gone back in time.

use async_trait::async_trait;
use luthier_env::Cancel;
use luthier_store::{
    Error, ErrorKind, RangeRequest, RangeResponse, Result, Revision, Store, StoreWrapper, Txn,
    TxnResponse,
};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// A jump by which `etcdutl snapshot restore --bump-revision` is recognized.
const MIN_BUMP_REVISIONS: u64 = 500_000_000;

/// A wrapper that checks the revision of each response.
///
/// An external store can be restored under a running server, which would take each missing record
/// for a deleted one.
#[derive(Debug)]
pub(super) struct Guard {
    store: Arc<dyn Store>,
    /// The highest revision of any response, or 0.
    newest: AtomicU64,
    replaced: Cancel,
}

impl Guard {
    pub(super) fn new(store: Arc<dyn Store>) -> Self {
        Self {
            store,
            newest: AtomicU64::new(0),
            replaced: Cancel::new(),
        }
    }

    pub(super) fn fail(&self) {
        self.replaced.cancel();
    }

    /// Returns the lowest revision that the response to a new request may have.
    fn floor(&self) -> Result<u64> {
        if self.replaced.is_cancelled() {
            return Err(replaced(ErrorKind::Corrupt));
        }
        Ok(self.newest.load(Ordering::Acquire))
    }

    fn check(&self, floor: u64, revision: Revision, kind: ErrorKind) -> Result<()> {
        let expected = floor..floor.saturating_add(MIN_BUMP_REVISIONS);
        if floor > 0 && !expected.contains(&revision.0) {
            self.fail();
            return Err(replaced(kind));
        }
        self.newest.fetch_max(revision.0, Ordering::AcqRel);
        Ok(())
    }
}

#[async_trait]
impl StoreWrapper for Guard {
    fn inner(&self) -> &dyn Store {
        &*self.store
    }

    async fn range(&self, mut request: RangeRequest) -> Result<RangeResponse> {
        let floor = self.floor()?;
        let mut found = self.store.range(request.clone()).await;

        // A server expects its stale reads never to go back, but they may reach another replica.
        let is_behind = match &found {
            Ok(found) => found.revision.0 < floor,
            Err(error) => matches!(error.kind(), ErrorKind::Future { .. }),
        };
        if request.stale && is_behind {
            request.stale = false;
            found = self.store.range(request).await;
        }

        let found = found?;
        self.check(floor, found.revision, ErrorKind::Corrupt)?;
        Ok(found)
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        let floor = self.floor()?;
        let may_be_stale = txn.may_be_stale();
        let response = self.store.txn(txn).await?;
        if !may_be_stale {
            self.check(floor, response.revision, ErrorKind::Indeterminate)?;
        }
        Ok(response)
    }

    async fn failed(&self) -> Error {
        luthier_env::select! {
            () = self.replaced.cancelled() => replaced(ErrorKind::Corrupt),
            error = self.store.failed() => error,
        }
    }
}

fn replaced(kind: ErrorKind) -> Error {
    let why = "the store was emptied or restored while this server ran; start the server again";
    Error::new(kind, "use")
        .with_subject("the store")
        .with_source(why)
}
