use crate::{Compare, Delete, KeyRange, KeyValue, Put, RangeRequest, Result, Revision, Store, Txn};
use async_trait::async_trait;
use bytes::Bytes;

/// Short ways to say what is often wanted, for every [`Store`].
#[async_trait]
pub trait StoreExt: Store {
    /// The key, if it is there.
    async fn get(&self, key: impl Into<Bytes> + Send) -> Result<Option<KeyValue>> {
        let request = RangeRequest::new(KeyRange::one(key));
        Ok(self.range(request).await?.kvs.pop())
    }

    /// All keys that begin with `prefix`, and the revision to watch after.
    async fn list(&self, prefix: impl Into<Bytes> + Send) -> Result<(Revision, Vec<KeyValue>)> {
        let found = self
            .range(RangeRequest::new(KeyRange::prefix(prefix)))
            .await?;
        Ok((found.revision, found.kvs))
    }

    /// Writes whatever is there.
    async fn put(
        &self,
        key: impl Into<Bytes> + Send,
        value: impl Into<Bytes> + Send,
    ) -> Result<Revision> {
        let txn = Txn::new().then(Put::new(key, value));
        Ok(self.txn(txn).await?.revision)
    }

    /// Writes a new key; `None` if it is there already.
    async fn create(
        &self,
        key: impl Into<Bytes> + Send,
        value: impl Into<Bytes> + Send,
    ) -> Result<Option<Revision>> {
        self.update(key, Revision(0), value).await
    }

    /// Writes a key that was last written at `seen`; `None` if somebody else wrote it since.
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

    /// Deletes a key; whether it was there.
    async fn delete(&self, key: impl Into<Bytes> + Send) -> Result<bool> {
        let txn = Txn::new().then(Delete::new(KeyRange::one(key)).with_prev());
        Ok(self.txn(txn).await?.first_kv().is_some())
    }
}

impl<S: Store + ?Sized> StoreExt for S {}
