//! A store that fails once it has gone back in time.

use super::Continuity;
use async_trait::async_trait;
use luthier_store::{
    Error, ErrorKind, KeyRange, Op, RangeRequest, RangeResponse, Result, Store, StoreWrapper, Txn,
    TxnResponse,
};
use std::sync::Arc;

/// A wrapper that checks the revision of each response.
///
/// An external store can be restored under a running server, which would take each missing record
/// for a deleted one.
#[derive(Debug)]
pub(super) struct Guard(pub(super) Arc<Continuity>);

#[async_trait]
impl StoreWrapper for Guard {
    fn inner(&self) -> &dyn Store {
        &*self.0.store
    }

    async fn range(&self, mut request: RangeRequest) -> Result<RangeResponse> {
        let floor = self.0.floor()?;
        let mut found = self.0.store.range(request.clone()).await;

        // A server expects its stale reads never to go back, but they may reach another replica.
        let is_behind = match &found {
            Ok(found) => found.revision.0 < floor,
            Err(error) => matches!(error.kind(), ErrorKind::Future { .. }),
        };
        if request.stale && is_behind {
            request.stale = false;
            found = self.0.store.range(request).await;
        }

        let found = found?;
        self.0.accept(floor, found.revision).await?;
        if let [kv] = &found.kvs[..] {
            self.0
                .note_write(KeyRange::one(kv.key.clone()), kv.modified);
        }
        Ok(found)
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        let floor = self.0.floor()?;
        let may_be_stale = txn.may_be_stale();
        let written = txn.then.iter().find_map(|op| match op {
            Op::Put(put) => Some(KeyRange::one(put.key.clone())),
            _ => None,
        });

        let response = self.0.store.txn(txn).await?;
        if !may_be_stale {
            let accepted = self.0.accept(floor, response.revision).await;
            accepted.map_err(|e| Error::new(ErrorKind::Indeterminate, "txn").with_source(e))?;
        }
        if let Some(key) = written.filter(|_| response.succeeded) {
            self.0.note_write(key, response.revision);
        }
        Ok(response)
    }

    async fn failed(&self) -> Error {
        luthier_env::select! {
            () = self.0.broken.cancelled() => self.0.fail(),
            error = self.0.store.failed() => error,
        }
    }
}
