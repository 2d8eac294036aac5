//! `--etcd-prefix`, by which the API servers of several clusters share one etcd.

use async_trait::async_trait;
use futures::TryStreamExt;
use luthier_store::{
    Error, ErrorKind, KeyRange, KeyValue, Op, OpResponse, RangeRequest, RangeResponse, Result,
    Store, StoreWrapper, Txn, TxnResponse, WatchRequest, WatchStream, WrappedStore,
};
use std::sync::Arc;

/// Returns the part of `store` below `prefix`. The default prefix leaves all keys as they are.
pub(super) fn below(store: Arc<dyn Store>, prefix: &str) -> Arc<dyn Store> {
    match prefix.trim_matches('/') {
        "registry" => store,
        name => Arc::new(WrappedStore(Prefixed {
            inner: store,
            prefix: format!("/{name}/"),
            end: format!("/{name}0"),
        })),
    }
}

#[derive(Debug)]
struct Prefixed {
    inner: Arc<dyn Store>,
    prefix: String,
    /// The first key after those with the prefix.
    end: String,
}

#[async_trait]
impl StoreWrapper for Prefixed {
    fn inner(&self) -> &dyn Store {
        &*self.inner
    }

    async fn range(&self, mut request: RangeRequest) -> Result<RangeResponse> {
        self.add_to_range(&mut request.keys);
        let mut response = self.inner.range(request).await?;
        strip(self.prefix.len(), &mut response.kvs);
        Ok(response)
    }

    async fn txn(&self, mut txn: Txn) -> Result<TxnResponse> {
        self.add_to_txn(&mut txn)?;
        let mut response = self.inner.txn(txn).await?;
        strip_response(self.prefix.len(), &mut response);
        Ok(response)
    }

    async fn watch(&self, mut request: WatchRequest) -> Result<WatchStream> {
        self.add_to_range(&mut request.keys);
        let length = self.prefix.len();
        let stream = self.inner.watch(request).await?;
        Ok(Box::pin(stream.map_ok(move |mut changes| {
            for event in &mut changes.events {
                strip(length, event.prev.iter_mut().chain([&mut event.kv]));
            }
            changes
        })))
    }
}

impl Prefixed {
    fn key(&self, key: &[u8]) -> Vec<u8> {
        [self.prefix.as_bytes(), key].concat()
    }

    fn add_to_range(&self, keys: &mut KeyRange) {
        let start = self.key(keys.start()).into();
        *keys = match keys {
            KeyRange::One(_) => KeyRange::One(start),
            KeyRange::Between(_, end) => KeyRange::Between(start, self.key(end).into()),
            KeyRange::From(_) => KeyRange::Between(start, self.end.clone().into()),
        };
    }

    fn add_to_txn(&self, txn: &mut Txn) -> Result<()> {
        for compare in &mut txn.when {
            self.add_to_range(&mut compare.keys);
        }
        for op in txn.then.iter_mut().chain(&mut txn.otherwise) {
            match op {
                Op::Range(range) => self.add_to_range(&mut range.keys),
                Op::Put(put) => put.key = self.key(&put.key).into(),
                Op::Delete(delete) => self.add_to_range(&mut delete.keys),
                Op::Txn(nested) => self.add_to_txn(nested)?,
                _ => return Err(Error::new(ErrorKind::Unsupported, "txn")),
            }
        }
        Ok(())
    }
}

fn strip_response(length: usize, response: &mut TxnResponse) {
    for response in &mut response.responses {
        match response {
            OpResponse::Range(range) => strip(length, &mut range.kvs),
            OpResponse::Put(previous) => strip(length, previous),
            OpResponse::Delete(_, deleted) => strip(length, deleted),
            OpResponse::Txn(nested) => strip_response(length, nested),
            _ => {}
        }
    }
}

fn strip<'a>(length: usize, kvs: impl IntoIterator<Item = &'a mut KeyValue>) {
    for kv in kvs {
        kv.key = kv.key.slice(length.min(kv.key.len())..);
    }
}
