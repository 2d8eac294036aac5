use super::{
    Core,
    flight::Held,
    range::{self, Shape},
    txn,
};
use crate::{
    proto::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
        PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
        kv_server::Kv,
    },
    status::{ANSWER_DROPPED, COMPACTED, TOO_LARGE, TOO_MANY_REQUESTS, refuse},
    wire,
};
use futures::stream::{self, BoxStream, StreamExt};
use luthier_store::{
    self as store, ErrorKind, Op, OpResponse, Revision, Store, Txn, TxnResponse as Done,
};
use prost::Message;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// So many keys are read at a time.
const PAGE: usize = 10_000;
/// So many bytes of a streamed answer are sent at a time, about.
const PART: usize = 256 << 10;
/// A long read whose revision was compacted meanwhile begins anew so often.
const ANEW: usize = 3;

/// Reads and writes.
#[derive(Clone, Debug)]
pub(super) struct KvService(pub(super) Arc<Core>);

/// An answer, with its part of what may be on the way.
fn reply<T>(answer: T, held: Held) -> Response<T> {
    let mut response = Response::new(answer);
    if held.counts() {
        response.extensions_mut().insert(held);
    }
    response
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(&self, r: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let (request, shape) = range::read(r.into_inner())?;
        let (mut found, held) = self.0.read(request, shape.as_ref()).await?;
        let header = self.0.header(found.revision);
        let finish = move || {
            if let Some(shape) = shape {
                shape.apply(&mut found);
            }
            txn::range_answer(header, found)
        };
        Ok(reply(held.work(&self.0.env, finish).await?, held))
    }

    type RangeStreamStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        r: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (request, shape) = range::read(r.into_inner())?;
        if shape.is_some() {
            let what = "RangeStream has neither sort orders nor revision filters";
            return Err(Status::unimplemented(what));
        }
        let parts = Parts {
            core: self.0.clone(),
            next: Some(request),
            _held: self.0.replies.hold(PART)?,
            whole: None,
        };
        let parts = stream::try_unfold(parts, Parts::next);
        Ok(Response::new(parts.boxed()))
    }

    async fn put(&self, r: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let r = r.into_inner();
        self.0.fits(&r)?;
        let (done, held) = self.0.transact(Txn::new().then(txn::put(r)?)).await?;
        let prev = match done.responses.into_iter().next() {
            Some(OpResponse::Put(prev)) => prev,
            _ => None,
        };
        let header = self.0.header(done.revision);
        Ok(reply(txn::put_answer(header, prev), held))
    }

    async fn delete_range(
        &self,
        r: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let r = r.into_inner();
        self.0.fits(&r)?;
        let (done, held) = self.0.transact(Txn::new().then(txn::delete(r)?)).await?;
        let (deleted, prev) = match done.responses.into_iter().next() {
            Some(OpResponse::Delete(deleted, prev)) => (deleted, prev),
            _ => (0, vec![]),
        };
        let header = self.0.header(done.revision);
        Ok(reply(txn::delete_answer(header, deleted, prev), held))
    }

    async fn txn(&self, r: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let r = r.into_inner();
        self.0.fits(&r)?;
        let (txn, shapes) = txn::read(r, self.0.options.txn_ops)?;
        let (done, held) = self.0.transact(txn).await?;
        let header = self.0.header(done.revision);
        let finish = move || txn::txn_answer(header, done, &shapes);
        Ok(reply(held.work(&self.0.env, finish).await?, held))
    }

    async fn compact(
        &self,
        r: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let to = Revision(r.into_inner().revision.try_into().map_err(|_| COMPACTED)?);
        let status = self.0.store.status().await.map_err(|e| refuse(&e))?;
        if to <= status.compacted && status.compacted != Revision(0) {
            return Err(COMPACTED.into());
        }
        self.0.store.compact(to).await.map_err(|e| refuse(&e))?;
        let header = self.0.header(status.revision);
        Ok(Response::new(CompactionResponse { header }))
    }
}

fn size(done: &Done) -> usize {
    let of = |r: &OpResponse| match r {
        OpResponse::Range(r) => range::size(&r.kvs),
        OpResponse::Txn(t) => size(t),
        OpResponse::Delete(_, prev) => range::size(prev),
        OpResponse::Put(prev) => range::size(prev.as_slice()),
        _ => 0,
    };
    done.responses.iter().map(of).sum()
}

impl Core {
    fn fits(&self, request: &impl Message) -> Result<(), Status> {
        if request.encoded_len() > self.options.request {
            return Err(TOO_LARGE.into());
        }
        Ok(())
    }

    async fn transact(&self, txn: Txn) -> Result<(Done, Held), Status> {
        let sides = [&txn.otherwise, &txn.then];
        let only_reads = sides.map(|ops| ops.iter().all(|op| matches!(op, Op::Range(_))));
        let writes = txn.writes();
        let _turn = self.scans.of_txn(&txn, writes).await;
        let done = self.store.txn(txn).await.map_err(|e| refuse(&e))?;
        match self.replies.hold(size(&done)) {
            Err(_) if writes && !only_reads[usize::from(done.succeeded)] => {
                Err(ANSWER_DROPPED.into())
            }
            held => Ok((done, held?)),
        }
    }

    /// Reads one page in its turn. Others wait until the future is polled to its end, or dropped.
    pub(super) async fn page(
        &self,
        page: store::RangeRequest,
    ) -> Result<store::RangeResponse, Status> {
        let _turn = self.scans.of_range(&page).await;
        self.store.range(page).await.map_err(|e| refuse(&e))
    }

    /// Reads in pages, so that an answer too large to be on the way is noticed before it is made, and others have their turn.
    async fn read(
        &self,
        request: store::RangeRequest,
        shape: Option<&Shape>,
    ) -> Result<(store::RangeResponse, Held), Status> {
        let _turn = self.scans.of_range(&request).await;
        for _ in 0..ANEW {
            match self.read_once(request.clone(), shape).await {
                Ok(read) => return read,
                Err(e) if request.at.is_some() => return Err(refuse(&e)),
                Err(e) if matches!(e.kind(), ErrorKind::Compacted { .. }) => {}
                Err(e) => return Err(refuse(&e)),
            }
        }
        Err(TOO_MANY_REQUESTS.into())
    }

    async fn read_once(
        &self,
        request: store::RangeRequest,
        shape: Option<&Shape>,
    ) -> store::Result<Result<(store::RangeResponse, Held), Status>> {
        let mut page = request.clone();
        let wanted = if request.limit == 0 {
            usize::MAX
        } else {
            request.limit
        };
        let known = self.totals.of(&request);
        if !request.count_only {
            page.limit = wanted.min(PAGE);
            page.total = known.is_none();
        }
        let mut found = self.store.range(page.clone()).await?;
        found.count = known.unwrap_or(found.count);
        let mut bytes = range::size(&found.kvs);
        while found.more && found.kvs.len() < wanted {
            let _held = match self.replies.hold(bytes) {
                Ok(held) => held,
                Err(full) => return Ok(Err(full)),
            };
            tokio::task::yield_now().await;
            page = rest(&page, &found).with_limit((wanted - found.kvs.len()).min(PAGE));
            if let Some(shape) = shape.filter(|shape| shape.can_thin(&found.kvs)) {
                shape.thin(&mut found.kvs);
                bytes = range::size(&found.kvs);
            }
            let next = self.store.range(page.clone()).await?;
            bytes += range::size(&next.kvs);
            found.kvs.extend(next.kvs);
            found.more = next.more;
        }
        self.totals.note(&request, &found);
        if let Some(shape) = shape.filter(|shape| shape.can_thin(&found.kvs)) {
            shape.thin(&mut found.kvs);
            bytes = range::size(&found.kvs);
        }
        Ok(self.replies.hold(bytes).map(|held| (found, held)))
    }
}

/// What follows the page that was found, as of the same revision. The total is known already.
fn rest(page: &store::RangeRequest, found: &store::RangeResponse) -> store::RangeRequest {
    let mut rest = page.clone();
    rest.total = false;
    rest.at.get_or_insert(found.revision);
    if let Some(last) = found.kvs.last() {
        rest.keys = page.keys.after(&last.key);
    }
    rest
}

/// An answer that is sent while it is read.
struct Parts {
    core: Arc<Core>,
    next: Option<store::RangeRequest>,
    /// For the part that waits to be read.
    _held: Held,
    /// Revision and count, known from the first page.
    whole: Option<(Revision, u64)>,
}

impl Parts {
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
        // a task, so that a stream which nobody reads keeps no turn
        let (core, page) = (self.core.clone(), request.clone());
        let read = async move { core.page(page).await };
        let found = self.core.env.spawn("etcd/range", read).await;
        let mut found = found.map_err(|e| Status::unavailable(e.to_string()))??;
        let mut bytes = 0;
        let fit = found.kvs.iter().take_while(|kv| {
            bytes += kv.key.len() + kv.value.len();
            bytes <= PART
        });
        let fit = fit.count().max(1);
        if fit < found.kvs.len() {
            found.kvs.truncate(fit);
            found.more = true;
        }
        let (revision, count) = *self.whole.get_or_insert((found.revision, found.count));
        let left = wanted - found.kvs.len();
        let last = !found.more || left == 0;
        if !last {
            let limit = if wanted == usize::MAX { 0 } else { left };
            self.next = Some(rest(&request, &found).with_limit(limit));
        }
        let mut part = txn::range_answer(None, found);
        if last {
            part.header = self.core.header(revision);
            part.count = wire::signed(count);
        } else {
            (part.more, part.count) = (false, 0);
        }
        let range_response = Some(part);
        Ok(Some((RangeStreamResponse { range_response }, self)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EtcdServer, ServerOptions};
    use futures::FutureExt;
    use luthier_store::{Keys, MemoryStore, StoreExt};

    #[tokio::test]
    async fn a_long_read_lets_a_write_in_between_and_does_not_see_it() {
        let env = luthier_env::Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        for n in 0..=PAGE {
            store.put(n.to_string(), "").await.unwrap();
        }
        let core = EtcdServer::new(&env, store.clone(), ServerOptions::default()).core;
        let mut read = Box::pin(core.read(store::RangeRequest::new(Keys::all()), None));
        for _ in ["its turn", "its first page"] {
            assert!(read.as_mut().now_or_never().is_none());
        }
        store.put("later", "").await.unwrap();
        assert_eq!(read.await.unwrap().0.kvs.len(), PAGE + 1);
    }

    #[tokio::test(start_paused = true)]
    async fn streams_that_are_left_lying_keep_no_turn() {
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
        let mut lying = vec![];
        for _ in 0..100 {
            let mut parts = kv.range_stream(all()).await.unwrap().into_inner();
            assert!(parts.next().now_or_never().is_none());
            lying.push(parts);
        }
        let second = std::time::Duration::from_secs(1);
        env.timeout(second, kv.range(all())).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_flood_of_scans_in_one_task_lets_other_tasks_run() {
        let env = luthier_env::Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let core = EtcdServer::new(&env, store.clone(), ServerOptions::default()).core;
        let count = store::RangeRequest::new(Keys::all()).with_count_only();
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
