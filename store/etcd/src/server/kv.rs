//! The KV service.

use super::{
    ServerState,
    inflight::Reservation,
    range::{self, RangeOptions},
    txn,
};
use crate::{
    proto::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
        PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
        kv_server::Kv,
    },
    status::{COMPACTED, RESPONSE_DROPPED, TOO_LARGE, TOO_MANY_REQUESTS, to_status},
    wire,
};
use futures::stream::{self, BoxStream, StreamExt};
use luthier_store::{
    self as store, ErrorKind, Op, OpResponse, Revision, Store, Txn, TxnResponse as StoreResponse,
};
use prost::Message;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// Maximum number of keys read from the store at a time.
const PAGE_KEYS: usize = 10_000;
/// Approximate size of one chunk of a `RangeStream` response.
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum attempts at a paginated read whose revision is compacted between pages.
const MAX_READ_ATTEMPTS: usize = 3;

/// The service for ranges, puts, deletes, transactions and compaction.
#[derive(Clone, Debug)]
pub(super) struct KvService(pub(super) Arc<ServerState>);

/// Wraps a message in a response that carries its reservation.
fn reply<T>(message: T, reservation: Reservation) -> Response<T> {
    let mut response = Response::new(message);
    if reservation.is_counted() {
        response.extensions_mut().insert(reservation);
    }
    response
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(&self, r: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let (request, options) = range::read(r.into_inner())?;
        let (mut found, reservation) = self.0.read(request, options.as_ref()).await?;
        let header = self.0.header(found.revision);
        let finish = move || {
            if let Some(options) = options {
                options.apply(&mut found);
            }
            txn::range_response(header, found)
        };
        Ok(reply(
            reservation.work(&self.0.env, finish).await?,
            reservation,
        ))
    }

    type RangeStreamStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        r: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (request, options) = range::read(r.into_inner())?;
        if options.is_some() {
            let message = "RangeStream does not support sorting or revision filters";
            return Err(Status::unimplemented(message));
        }
        let chunks = RangeChunks {
            core: self.0.clone(),
            next: Some(request),
            _reservation: self.0.replies.reserve(CHUNK_BYTES)?,
            summary: None,
        };
        let chunks = stream::try_unfold(chunks, RangeChunks::next);
        Ok(Response::new(chunks.boxed()))
    }

    async fn put(&self, r: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let r = r.into_inner();
        self.0.check_size(&r)?;
        let (done, reservation) = self.0.transact(Txn::new().then(txn::put(r)?)).await?;
        let prev = match done.responses.into_iter().next() {
            Some(OpResponse::Put(prev)) => prev,
            _ => None,
        };
        let header = self.0.header(done.revision);
        Ok(reply(txn::put_response(header, prev), reservation))
    }

    async fn delete_range(
        &self,
        r: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let r = r.into_inner();
        self.0.check_size(&r)?;
        let (done, reservation) = self.0.transact(Txn::new().then(txn::delete(r)?)).await?;
        let (deleted, prev) = match done.responses.into_iter().next() {
            Some(OpResponse::Delete(deleted, prev)) => (deleted, prev),
            _ => (0, vec![]),
        };
        let header = self.0.header(done.revision);
        Ok(reply(
            txn::delete_response(header, deleted, prev),
            reservation,
        ))
    }

    async fn txn(&self, r: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let r = r.into_inner();
        self.0.check_size(&r)?;
        let (txn, post_processing) = txn::read(r, self.0.options.txn_ops)?;
        let (done, reservation) = self.0.transact(txn).await?;
        let header = self.0.header(done.revision);
        let finish = move || txn::txn_response(header, done, &post_processing);
        Ok(reply(
            reservation.work(&self.0.env, finish).await?,
            reservation,
        ))
    }

    async fn compact(
        &self,
        r: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let to = Revision(r.into_inner().revision.try_into().map_err(|_| COMPACTED)?);
        let status = self.0.store.status().await.map_err(|e| to_status(&e))?;
        if to <= status.compacted && status.compacted != Revision(0) {
            return Err(COMPACTED.into());
        }
        self.0.store.compact(to).await.map_err(|e| to_status(&e))?;
        let header = self.0.header(status.revision);
        Ok(Response::new(CompactionResponse { header }))
    }
}

fn size(done: &StoreResponse) -> usize {
    let op_size = |r: &OpResponse| match r {
        OpResponse::Range(r) => range::size(&r.kvs),
        OpResponse::Txn(t) => size(t),
        OpResponse::Delete(_, prev) => range::size(prev),
        OpResponse::Put(prev) => range::size(prev.as_slice()),
        _ => 0,
    };
    done.responses.iter().map(op_size).sum()
}

impl ServerState {
    fn check_size(&self, request: &impl Message) -> Result<(), Status> {
        if request.encoded_len() > self.options.request {
            return Err(TOO_LARGE.into());
        }
        Ok(())
    }

    async fn transact(&self, txn: Txn) -> Result<(StoreResponse, Reservation), Status> {
        let branches = [&txn.otherwise, &txn.then];
        let only_reads = branches.map(|ops| ops.iter().all(|op| matches!(op, Op::Range(_))));
        let writes = txn.writes();
        let _permit = self.scans.acquire_for_txn(&txn, writes).await;
        let done = self.store.txn(txn).await.map_err(|e| to_status(&e))?;
        match self.replies.reserve(size(&done)) {
            Err(_) if writes && !only_reads[usize::from(done.succeeded)] => {
                Err(RESPONSE_DROPPED.into())
            }
            reservation => Ok((done, reservation?)),
        }
    }

    /// Reads one page under a scan permit, which is held until the future completes or is dropped.
    pub(super) async fn page(
        &self,
        page: store::RangeRequest,
    ) -> Result<store::RangeResponse, Status> {
        let _permit = self.scans.acquire_for_range(&page).await;
        self.store.range(page).await.map_err(|e| to_status(&e))
    }

    /// Reads a range in pages, to detect an oversized response early and to let other requests run.
    async fn read(
        &self,
        request: store::RangeRequest,
        options: Option<&RangeOptions>,
    ) -> Result<(store::RangeResponse, Reservation), Status> {
        let _permit = self.scans.acquire_for_range(&request).await;
        for _ in 0..MAX_READ_ATTEMPTS {
            match self.read_once(request.clone(), options).await {
                Ok(read) => return read,
                Err(e) if request.at.is_some() => return Err(to_status(&e)),
                Err(e) if matches!(e.kind(), ErrorKind::Compacted { .. }) => {}
                Err(e) => return Err(to_status(&e)),
            }
        }
        Err(TOO_MANY_REQUESTS.into())
    }

    async fn read_once(
        &self,
        request: store::RangeRequest,
        options: Option<&RangeOptions>,
    ) -> store::Result<Result<(store::RangeResponse, Reservation), Status>> {
        let mut page = request.clone();
        let wanted = if request.limit == 0 {
            usize::MAX
        } else {
            request.limit
        };
        let known = self.counts.get(&request);
        if !request.count_only {
            page.limit = wanted.min(PAGE_KEYS);
            page.total = known.is_none();
        }
        let mut found = self.store.range(page.clone()).await?;
        found.count = known.unwrap_or(found.count);
        let mut bytes = range::size(&found.kvs);
        while found.more && found.kvs.len() < wanted {
            let _reservation = match self.replies.reserve(bytes) {
                Ok(reservation) => reservation,
                Err(full) => return Ok(Err(full)),
            };
            tokio::task::yield_now().await;
            page = next_page(&page, &found).with_limit((wanted - found.kvs.len()).min(PAGE_KEYS));
            if let Some(options) = options.filter(|options| options.should_prune(&found.kvs)) {
                options.prune(&mut found.kvs);
                bytes = range::size(&found.kvs);
            }
            let next = self.store.range(page.clone()).await?;
            bytes += range::size(&next.kvs);
            found.kvs.extend(next.kvs);
            found.more = next.more;
        }
        self.counts.record(&request, &found);
        if let Some(options) = options.filter(|options| options.should_prune(&found.kvs)) {
            options.prune(&mut found.kvs);
            bytes = range::size(&found.kvs);
        }
        Ok(self
            .replies
            .reserve(bytes)
            .map(|reservation| (found, reservation)))
    }
}

/// Returns the request for the page after `found`, at the same revision and without a total.
fn next_page(page: &store::RangeRequest, found: &store::RangeResponse) -> store::RangeRequest {
    let mut next = page.clone();
    next.total = false;
    next.at.get_or_insert(found.revision);
    if let Some(last) = found.kvs.last() {
        next.keys = page.keys.after(&last.key);
    }
    next
}

/// The state of a `RangeStream` response, which is read from the store chunk by chunk.
struct RangeChunks {
    core: Arc<ServerState>,
    next: Option<store::RangeRequest>,
    /// The reservation for the one chunk in flight.
    _reservation: Reservation,
    /// The revision and total count, taken from the first page.
    summary: Option<(Revision, u64)>,
}

impl RangeChunks {
    async fn next(mut self) -> Result<Option<(RangeStreamResponse, Self)>, Status> {
        let Some(mut request) = self.next.take() else {
            return Ok(None);
        };
        let wanted = if request.limit == 0 {
            usize::MAX
        } else {
            request.limit
        };
        request.limit = if request.count_only {
            0
        } else {
            wanted.min(256)
        };
        // Spawned, so that an unread stream does not hold a scan permit.
        let core = self.core.clone();
        let page = request.clone();
        let read = async move { core.page(page).await };
        let found = self.core.env.spawn("etcd/range", read).await;
        let mut found = found.map_err(|e| Status::unavailable(e.to_string()))??;
        let mut bytes = 0;
        let fit = found.kvs.iter().take_while(|kv| {
            bytes += kv.key.len() + kv.value.len();
            bytes <= CHUNK_BYTES
        });
        let fit = fit.count().max(1);
        if fit < found.kvs.len() {
            found.kvs.truncate(fit);
            found.more = true;
        }
        let (revision, count) = *self.summary.get_or_insert((found.revision, found.count));
        let left = wanted - found.kvs.len();
        let last = !found.more || left == 0;
        if !last {
            let limit = if wanted == usize::MAX { 0 } else { left };
            self.next = Some(next_page(&request, &found).with_limit(limit));
        }
        let mut chunk = txn::range_response(None, found);
        if last {
            chunk.header = self.core.header(revision);
            chunk.count = wire::signed(count);
        } else {
            (chunk.more, chunk.count) = (false, 0);
        }
        let range_response = Some(chunk);
        Ok(Some((RangeStreamResponse { range_response }, self)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EtcdServer, ServerOptions};
    use futures::FutureExt;
    use luthier_store::{KeyRange, MemoryStore, StoreExt};

    #[tokio::test]
    async fn paginated_read_yields_to_a_write_and_does_not_see_it() {
        let env = luthier_env::Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        for n in 0..=PAGE_KEYS {
            store.put(n.to_string(), "").await.unwrap();
        }
        let core = EtcdServer::new(&env, store.clone(), ServerOptions::default()).core;
        let mut read = Box::pin(core.read(store::RangeRequest::new(KeyRange::all()), None));
        for _ in ["the scan permit", "the first page"] {
            assert!(read.as_mut().now_or_never().is_none());
        }
        store.put("later", "").await.unwrap();
        assert_eq!(read.await.unwrap().0.kvs.len(), PAGE_KEYS + 1);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_range_streams_do_not_block_other_ranges() {
        let env = luthier_env::Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let kv = KvService(EtcdServer::new(&env, store, ServerOptions::default()).core);
        let all = || {
            Request::new(RangeRequest {
                key: "a".into(),
                range_end: "b".into(),
                ..RangeRequest::default()
            })
        };
        let mut unread = vec![];
        for _ in 0..100 {
            let mut chunks = kv.range_stream(all()).await.unwrap().into_inner();
            assert!(chunks.next().now_or_never().is_none());
            unread.push(chunks);
        }
        let second = std::time::Duration::from_secs(1);
        env.timeout(second, kv.range(all())).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn many_scans_in_one_task_do_not_starve_other_tasks() {
        let env = luthier_env::Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let core = EtcdServer::new(&env, store.clone(), ServerOptions::default()).core;
        let count = store::RangeRequest::new(KeyRange::all()).with_count_only();
        let flood =
            futures::future::try_join_all((0..1000).map(|_| core.read(count.clone(), None)));
        env.spawn("writer", async move { store.put("k", "").await })
            .detach();
        let before_the_write = flood
            .await
            .unwrap()
            .into_iter()
            .filter(|(found, _)| found.count == 0);
        assert!(before_the_write.count() < 20);
    }
}
