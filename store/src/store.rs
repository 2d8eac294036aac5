use crate::{
    Error, ErrorKind, Leases, Membership, Quota, RangeRequest, RangeResponse, Result, Revision,
    Txn, TxnResponse, WatchRequest, WatchStream,
};
use async_trait::async_trait;
use bytes::Bytes;
use futures::{Stream, future::BoxFuture};
use std::{fmt::Debug, pin::Pin, sync::Arc};

/// An ordered map from bytes to bytes with revisions, transactions and watches: what the Kubernetes API needs of etcd.
///
/// # Guarantees
/// - Transactions and ranges are strictly serialisable, unless a range asks for [`stale`](RangeRequest::stale) data.
/// - A write that was acknowledged stays. Dropping the future of [`txn`](Self::txn) leaves its outcome unknown, never half done.
/// - A watch gives every change after its revision once, in order, one item for all changes of one revision.
/// - A reader of a watch that is too slow gets [`Compacted`](ErrorKind::Compacted); it slows nobody.
///
/// # Errors
/// [`Indeterminate`](ErrorKind::Indeterminate) is the only one after which a write may have happened.
#[async_trait]
pub trait Store: Debug + Send + Sync + 'static {
    /// Reads keys.
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse>;
    /// Compares, then writes and reads, in one step.
    async fn txn(&self, txn: Txn) -> Result<TxnResponse>;
    /// Watches keys. It is registered when this returns: no later write is missed.
    async fn watch(&self, request: WatchRequest) -> Result<WatchStream>;
    /// Forgets what was overwritten or deleted up to `revision`: nothing before it can be read, nor watched from.
    async fn compact(&self, revision: Revision) -> Result<()>;
    /// How the store stands.
    async fn status(&self) -> Result<StoreStatus>;
    /// Has every watch that asked for [`progress`](WatchRequest::progress) say, with an item, that it has seen at least the
    /// revision current at this call. That is how a cache learns that it is fresh though none of its keys changed.
    /// A watch after a revision that is still to come says nothing.
    async fn progress(&self) -> Result<()> {
        Err(Error::new(ErrorKind::Unsupported, "progress"))
    }
    /// The part for leases, if there is one.
    fn leases(&self) -> Option<&dyn Leases> {
        None
    }
    /// The part for the quota, if there is one.
    fn quota(&self) -> Option<&dyn Quota> {
        None
    }
    /// The part for members, if the store is replicated.
    fn membership(&self) -> Option<&dyn Membership> {
        None
    }
    /// The part for backups, if there is one.
    fn backup(&self) -> Option<&dyn Backup> {
        None
    }
}

/// How a store stands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreStatus {
    /// The newest revision.
    pub revision: Revision,
    /// The oldest that can be read.
    pub compacted: Revision,
    /// How many keys there are.
    pub keys: u64,
    /// Bytes of keys and values, history included.
    pub bytes: u64,
    /// Whether the alarm of the [`Quota`] is raised.
    pub no_space: bool,
}

impl StoreStatus {
    /// With its revisions.
    pub fn new(revision: Revision, compacted: Revision) -> Self {
        Self {
            revision,
            compacted,
            ..Self::default()
        }
    }
    /// With the state of its alarm.
    pub fn with_no_space(mut self, raised: bool) -> Self {
        self.no_space = raised;
        self
    }
    /// With its size.
    pub fn with_size(mut self, keys: u64, bytes: u64) -> Self {
        self.keys = keys;
        self.bytes = bytes;
        self
    }
}

/// The part of a store that copies all of it.
#[async_trait]
pub trait Backup: Debug + Send + Sync {
    /// The whole store as of one revision, in the store's own format, while it goes on working.
    /// Whoever reads it back notices if the end is missing.
    async fn save(&self) -> Result<BackupStream>;
}

/// A backup, piece by piece.
pub type BackupStream = Pin<Box<dyn Stream<Item = Result<Bytes>> + Send>>;

macro_rules! forward { ($($pointer:ty),*) => { $(
    #[async_trait]
    impl<S: Store + ?Sized> Store for $pointer {
        // the frequent ones without a second box around the future
        fn range<'s: 'f, 'f>(&'s self, request: RangeRequest) -> BoxFuture<'f, Result<RangeResponse>> where Self: 'f { (**self).range(request) }
        fn txn<'s: 'f, 'f>(&'s self, txn: Txn) -> BoxFuture<'f, Result<TxnResponse>> where Self: 'f { (**self).txn(txn) }
        async fn watch(&self, request: WatchRequest) -> Result<WatchStream> { (**self).watch(request).await }
        async fn compact(&self, revision: Revision) -> Result<()> { (**self).compact(revision).await }
        async fn status(&self) -> Result<StoreStatus> { (**self).status().await }
        async fn progress(&self) -> Result<()> { (**self).progress().await }
        fn leases(&self) -> Option<&dyn Leases> { (**self).leases() }
        fn quota(&self) -> Option<&dyn Quota> { (**self).quota() }
        fn membership(&self) -> Option<&dyn Membership> { (**self).membership() }
        fn backup(&self) -> Option<&dyn Backup> { (**self).backup() }
    }
)* } }
forward!(Arc<S>, Box<S>);
