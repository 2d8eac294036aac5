//! [`StoreWrapper`], which changes some operations of a store and passes on the rest.

use crate::{
    Backup, Error, Leases, Membership, Quota, RangeRequest, RangeResponse, Result, Revision,
    SkippedRevisions, Store, StoreStatus, Txn, TxnResponse, WatchRequest, WatchStream,
};
use async_trait::async_trait;
use std::fmt::Debug;

/// A [`Store`] whose operations and optional APIs default to those of an inner store.
///
/// Implement [`inner`](Self::inner) and the operations to change. [`WrappedStore`] makes a store of
/// it.
///
/// ```
/// use luthier_env::Env;
/// use luthier_store::*;
///
/// #[derive(Debug)]
/// struct Limited(MemoryStore);
///
/// #[async_trait::async_trait]
/// impl StoreWrapper for Limited {
///     fn inner(&self) -> &dyn Store {
///         &self.0
///     }
///
///     async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
///         if txn.size() > 1024 {
///             return Err(Error::new(ErrorKind::TooLarge, "txn"));
///         }
///         self.0.txn(txn).await
///     }
/// }
///
/// # let mut builder = tokio::runtime::Builder::new_current_thread();
/// # builder.enable_all().build().unwrap().block_on(async {
/// let store = WrappedStore(Limited(MemoryStore::new(&Env::real())));
/// assert!(store.put("key", "x".repeat(2000)).await.is_err());
/// assert!(store.backup().is_some());
/// # });
/// ```
///
/// # Caveats
/// The optional APIs reach the inner store directly. A wrapper that changes keys or values must
/// change them in ranges and watches too, and a backup holds them as they are stored.
#[async_trait]
pub trait StoreWrapper: Debug + Send + Sync + 'static {
    /// Returns the store that gets the operations which are not overridden.
    fn inner(&self) -> &dyn Store;

    /// See [`Store::range`].
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.inner().range(request).await
    }

    /// See [`Store::txn`].
    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        self.inner().txn(txn).await
    }

    /// See [`Store::watch`].
    async fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        self.inner().watch(request).await
    }

    /// See [`Store::compact`].
    async fn compact(&self, revision: Revision) -> Result<()> {
        self.inner().compact(revision).await
    }

    /// See [`Store::status`].
    async fn status(&self) -> Result<StoreStatus> {
        self.inner().status().await
    }

    /// See [`Store::progress`].
    async fn progress(&self) -> Result<()> {
        self.inner().progress().await
    }

    /// See [`Store::failed`].
    async fn failed(&self) -> Error {
        self.inner().failed().await
    }

    /// See [`Store::leases`].
    fn leases(&self) -> Option<&dyn Leases> {
        self.inner().leases()
    }

    /// See [`Store::quota`].
    fn quota(&self) -> Option<&dyn Quota> {
        self.inner().quota()
    }

    /// See [`Store::membership`].
    fn membership(&self) -> Option<&dyn Membership> {
        self.inner().membership()
    }

    /// See [`Store::backup`].
    fn backup(&self) -> Option<&dyn Backup> {
        self.inner().backup()
    }

    /// See [`Store::is_volatile`].
    fn is_volatile(&self) -> bool {
        self.inner().is_volatile()
    }

    /// See [`Store::is_durable`].
    fn is_durable(&self) -> bool {
        self.inner().is_durable()
    }

    /// See [`Store::skipped_revisions`].
    fn skipped_revisions(&self) -> SkippedRevisions {
        self.inner().skipped_revisions()
    }
}

/// The [`Store`] of a [`StoreWrapper`].
#[derive(Clone, Debug)]
pub struct WrappedStore<W>(pub W);

#[async_trait]
impl<W: StoreWrapper> Store for WrappedStore<W> {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.0.range(request).await
    }
    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        self.0.txn(txn).await
    }
    async fn watch(&self, request: WatchRequest) -> Result<WatchStream> {
        self.0.watch(request).await
    }
    async fn compact(&self, revision: Revision) -> Result<()> {
        self.0.compact(revision).await
    }
    async fn status(&self) -> Result<StoreStatus> {
        self.0.status().await
    }
    async fn progress(&self) -> Result<()> {
        self.0.progress().await
    }
    async fn failed(&self) -> Error {
        self.0.failed().await
    }
    fn leases(&self) -> Option<&dyn Leases> {
        self.0.leases()
    }
    fn quota(&self) -> Option<&dyn Quota> {
        self.0.quota()
    }
    fn membership(&self) -> Option<&dyn Membership> {
        self.0.membership()
    }
    fn backup(&self) -> Option<&dyn Backup> {
        self.0.backup()
    }
    fn is_volatile(&self) -> bool {
        self.0.is_volatile()
    }
    fn is_durable(&self) -> bool {
        self.0.is_durable()
    }
    fn skipped_revisions(&self) -> SkippedRevisions {
        self.0.skipped_revisions()
    }
}

#[cfg(test)]
mod tests {
    use super::{StoreWrapper, WrappedStore};
    use crate::{MemoryStore, Store};
    use luthier_env::Env;

    #[derive(Debug)]
    struct Unchanged(MemoryStore);

    impl StoreWrapper for Unchanged {
        fn inner(&self) -> &dyn Store {
            &self.0
        }
    }

    fn optional_parts(store: &dyn Store) -> [bool; 5] {
        [
            store.leases().is_some(),
            store.quota().is_some(),
            store.membership().is_some(),
            store.backup().is_some(),
            store.is_volatile(),
        ]
    }

    #[tokio::test(start_paused = true)]
    async fn wrapper_keeps_the_optional_parts_of_its_store() {
        let inner = MemoryStore::new(&Env::simulated(1));
        let expected = optional_parts(&inner);

        let wrapped = WrappedStore(Unchanged(inner));

        assert_eq!(optional_parts(&wrapped), expected);
        wrapped.progress().await.unwrap();
    }
}
