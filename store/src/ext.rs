use crate::{Compare, Delete, KeyRange, KeyValue, Put, RangeRequest, Result, Revision, Store, Txn};
use async_trait::async_trait;
use bytes::Bytes;

/// Convenience methods for common requests, implemented for every [`Store`].
///
/// ```
/// use luthier_env::Env;
/// use luthier_store::{MemoryStore, StoreExt};
///
/// # let mut builder = tokio::runtime::Builder::new_current_thread();
/// # builder.enable_all().build().unwrap().block_on(async {
/// let store = MemoryStore::new(&Env::real());
/// let written = store.put("pods/a", "pending").await?;
/// let (revision, pods) = store.list("pods/").await?;
/// assert_eq!((revision, pods.len()), (written, 1));
/// assert!(store.delete("pods/a").await?);
/// # Ok::<_, luthier_store::Error>(()) }).unwrap();
/// ```
#[async_trait]
pub trait StoreExt: Store {
    /// Returns the key-value pair of `key`, if it exists.
    async fn get(&self, key: impl Into<Bytes> + Send) -> Result<Option<KeyValue>> {
        let request = RangeRequest::new(KeyRange::one(key));
        Ok(self.range(request).await?.kvs.pop())
    }

    /// Returns the current revision, after which to watch, and all keys that start with `prefix`.
    async fn list(&self, prefix: impl Into<Bytes> + Send) -> Result<(Revision, Vec<KeyValue>)> {
        let found = self
            .range(RangeRequest::new(KeyRange::prefix(prefix)))
            .await?;
        Ok((found.revision, found.kvs))
    }

    /// Writes `key` unconditionally and returns the new revision.
    async fn put(
        &self,
        key: impl Into<Bytes> + Send,
        value: impl Into<Bytes> + Send,
    ) -> Result<Revision> {
        let txn = Txn::new().then(Put::new(key, value));
        Ok(self.txn(txn).await?.revision)
    }

    /// Creates `key` and returns the new revision, or `None` if the key already exists.
    async fn create(
        &self,
        key: impl Into<Bytes> + Send,
        value: impl Into<Bytes> + Send,
    ) -> Result<Option<Revision>> {
        self.update(key, Revision(0), value).await
    }

    /// Writes `key` if its modification revision is `seen` (compare-and-swap). Returns the new
    /// revision, or `None` on a conflict.
    async fn update(
        &self,
        key: impl Into<Bytes> + Send,
        seen: Revision,
        value: impl Into<Bytes> + Send,
    ) -> Result<Option<Revision>> {
        let key = key.into();
        let txn = Txn::new()
            .when(Compare::modified(key.clone(), seen))
            .then(Put::new(key, value));
        let done = self.txn(txn).await?;
        Ok(done.succeeded.then_some(done.revision))
    }

    /// Deletes `key` and returns whether it existed.
    async fn delete(&self, key: impl Into<Bytes> + Send) -> Result<bool> {
        let txn = Txn::new().then(Delete::new(KeyRange::one(key)).with_prev());
        Ok(self.txn(txn).await?.first_kv().is_some())
    }
}

impl<S: Store + ?Sized> StoreExt for S {}
