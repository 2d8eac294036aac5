use crate::{
    Error, ErrorKind, Leases, Membership, Quota, RangeRequest, RangeResponse, Result, Revision,
    SkippedRevisions, Txn, TxnResponse, WatchRequest, WatchStream, status::StoreStatus,
};
use async_trait::async_trait;
use bytes::Bytes;
use futures::{Stream, future::BoxFuture};
use std::{fmt::Debug, pin::Pin, sync::Arc};

/// An ordered key-value store with revisions, transactions and watches.
///
/// This is the subset of etcd that the Kubernetes API needs.
///
/// # Guarantees
///
/// - Transactions and ranges are strictly serializable, unless a range allows
///   [`stale`](RangeRequest::stale) data.
/// - An acknowledged write is never undone. Dropping the future of [`txn`](Self::txn) leaves the
///   outcome unknown, but never partial.
/// - A watch yields every change after its start revision exactly once and in order, with one item
///   per revision.
/// - A watch that is read too slowly fails with [`Compacted`](ErrorKind::Compacted). It does not
///   slow down other clients.
///
/// # Errors
///
/// [`Indeterminate`](ErrorKind::Indeterminate) is the only error after which a write may have been
/// applied.
///
/// # Examples
///
/// ```
/// use luthier_env::Env;
/// use luthier_store::{MemoryStore, Put, RangeRequest, Store, Txn};
///
/// # let mut builder = tokio::runtime::Builder::new_current_thread();
/// # builder.enable_all().build().unwrap().block_on(async {
/// let store = MemoryStore::new(&Env::real());
/// let first = store.txn(Txn::new().then(Put::new("k", "old"))).await?.revision;
/// store.txn(Txn::new().then(Put::new("k", "new"))).await?;
/// let past = store.range(RangeRequest::new("k").with_revision(first)).await?;
/// assert_eq!(past.kvs[0].value, "old");
/// # Ok::<_, luthier_store::Error>(()) }).unwrap();
/// ```
#[async_trait]
pub trait Store: Debug + Send + Sync + 'static {
    /// Reads a range of keys.
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse>;
    /// Evaluates the compares and runs the chosen branch, atomically.
    async fn txn(&self, txn: Txn) -> Result<TxnResponse>;
    /// Starts a watch. It is registered when this returns, so no later write is missed.
    async fn watch(&self, request: WatchRequest) -> Result<WatchStream>;
    /// Discards the versions that were overwritten or deleted up to `revision`. Earlier revisions
    /// can no longer be read or watched from.
    async fn compact(&self, revision: Revision) -> Result<()>;
    /// Returns the store's revisions and size.
    async fn status(&self) -> Result<StoreStatus>;
    /// Requests a progress notification on every watch that enabled
    /// [`progress`](WatchRequest::progress).
    ///
    /// The notification carries at least the revision that is current at this call. A cache uses it
    /// to confirm that it is up to date although none of its keys changed. A watch that starts
    /// after a future revision gets no notification.
    async fn progress(&self) -> Result<()> {
        Err(Error::new(ErrorKind::Unsupported, "progress"))
    }
    /// Waits until the store has stopped for good, and returns the cause. From then on the future
    /// is ready at its first poll.
    ///
    /// Only opening the store again can help, so its host reports that it is no longer live. An
    /// outage that may pass, such as a lost quorum, does not count. The default waits for ever.
    async fn failed(&self) -> Error {
        std::future::pending().await
    }
    /// Returns the lease API, if the store supports leases.
    fn leases(&self) -> Option<&dyn Leases> {
        None
    }
    /// Returns the quota API, if the store supports a quota.
    fn quota(&self) -> Option<&dyn Quota> {
        None
    }
    /// Returns the membership API, if the store is replicated.
    fn membership(&self) -> Option<&dyn Membership> {
        None
    }
    /// Returns the backup API, if the store supports backups.
    fn backup(&self) -> Option<&dyn Backup> {
        None
    }
    /// Returns whether the store is meant to lose its data when the process exits. A server
    /// starts a new cluster on such a store when it has become empty.
    fn is_volatile(&self) -> bool {
        false
    }
    /// Returns whether the store is meant to keep its data when the process exits. A server refuses
    /// to start on such a store when it has become empty. On one that is neither durable nor
    /// [volatile](Self::is_volatile), it logs a warning and starts a new cluster.
    fn is_durable(&self) -> bool {
        false
    }
    /// Returns the revisions that the store has left out as a precaution, up to the newest one
    /// that it has served. A server takes any other long jump of the revision for a restore.
    fn skipped_revisions(&self) -> SkippedRevisions {
        SkippedRevisions::default()
    }
}

/// The optional API of a store for taking a full backup.
///
/// ```
/// use futures::StreamExt;
/// use luthier_env::Env;
/// use luthier_store::{Backup, MemoryStore, State, StoreExt};
///
/// # let mut builder = tokio::runtime::Builder::new_current_thread();
/// # builder.enable_time().start_paused(true).build().unwrap().block_on(async {
/// let store = MemoryStore::new(&Env::simulated(1));
/// let revision = store.put("k", "v").await?;
/// let chunks: Vec<_> = store.save().await?.collect().await;
/// assert_eq!(State::load(chunks)?.status().revision, revision);
/// # Ok::<_, luthier_store::Error>(()) }).unwrap();
/// ```
#[async_trait]
pub trait Backup: Debug + Send + Sync {
    /// Streams a snapshot of the whole store at one revision, in the store's own format, while the
    /// store keeps serving. A truncated backup is detected when it is loaded.
    async fn save(&self) -> Result<BackupStream>;
}

/// A stream of the chunks of a backup.
pub type BackupStream = Pin<Box<dyn Stream<Item = Result<Bytes>> + Send>>;

macro_rules! forward { ($($pointer:ty),*) => { $(
    #[async_trait]
    impl<S: Store + ?Sized> Store for $pointer {
        // Forward the hot methods directly, to avoid boxing their futures twice.
        fn range<'s: 'f, 'f>(&'s self, request: RangeRequest) -> BoxFuture<'f, Result<RangeResponse>> where Self: 'f { (**self).range(request) }
        fn txn<'s: 'f, 'f>(&'s self, txn: Txn) -> BoxFuture<'f, Result<TxnResponse>> where Self: 'f { (**self).txn(txn) }
        async fn watch(&self, request: WatchRequest) -> Result<WatchStream> { (**self).watch(request).await }
        async fn compact(&self, revision: Revision) -> Result<()> { (**self).compact(revision).await }
        async fn status(&self) -> Result<StoreStatus> { (**self).status().await }
        async fn progress(&self) -> Result<()> { (**self).progress().await }
        async fn failed(&self) -> Error { (**self).failed().await }
        fn leases(&self) -> Option<&dyn Leases> { (**self).leases() }
        fn quota(&self) -> Option<&dyn Quota> { (**self).quota() }
        fn membership(&self) -> Option<&dyn Membership> { (**self).membership() }
        fn backup(&self) -> Option<&dyn Backup> { (**self).backup() }
        fn is_volatile(&self) -> bool { (**self).is_volatile() }
        fn is_durable(&self) -> bool { (**self).is_durable() }
        fn skipped_revisions(&self) -> SkippedRevisions { (**self).skipped_revisions() }
    }
)* } }
forward!(Arc<S>, Box<S>);
