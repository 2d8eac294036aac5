//! A server that returns constant responses, to measure the cost of the protocol and the client.

use crate::{BenchResult, load::VALUE};
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use luthier_env::Env;
use luthier_store_etcd::proto::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, Event,
    KeyValue, PutRequest, PutResponse, RangeRequest, RangeResponse, RangeStreamResponse,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse, WatchRequest, WatchResponse,
    kv_server::{Kv, KvServer},
    response_op::Response::ResponsePut,
    watch_server::{Watch, WatchServer},
};
use tokio::net::TcpListener;
use tonic::{Request, Response, Status, Streaming};
use tower::Service;

pub(crate) async fn serve(env: &Env, listener: TcpListener) -> BenchResult {
    let service = hyper::service::service_fn(|request: http::Request<_>| {
        if request.uri().path().ends_with("/Watch") {
            WatchServer::new(Constants).call(request)
        } else {
            KvServer::new(Constants).call(request)
        }
    });
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        env.spawn(
            "connection",
            http.serve_connection(TokioIo::new(stream), service),
        )
        .detach();
    }
}

fn kv() -> KeyValue {
    KeyValue {
        key: "bench/00000000".into(),
        value: VALUE.into(),
        create_revision: 1_000_000,
        mod_revision: 1_000_000,
        version: 1,
        lease: 0,
    }
}

#[derive(Debug)]
struct Constants;

const HEADER: Option<ResponseHeader> = Some(ResponseHeader {
    cluster_id: 1,
    member_id: 1,
    revision: 1_000_000,
    raft_term: 1,
});

#[tonic::async_trait]
impl Kv for Constants {
    async fn range(&self, r: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        Ok(Response::new(RangeResponse {
            header: HEADER,
            kvs: vec![kv(); r.get_ref().limit.max(1) as usize],
            more: false,
            count: 1,
        }))
    }
    type RangeStreamStream = futures::stream::Empty<Result<RangeStreamResponse, Status>>;
    async fn range_stream(
        &self,
        _: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented(""))
    }
    async fn put(&self, _: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        Ok(Response::new(PutResponse {
            header: HEADER,
            prev_kv: None,
        }))
    }
    async fn delete_range(
        &self,
        _: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        Err(Status::unimplemented(""))
    }
    async fn txn(&self, _: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let put = PutResponse {
            header: HEADER,
            prev_kv: None,
        };
        Ok(Response::new(TxnResponse {
            header: HEADER,
            succeeded: true,
            responses: vec![ResponseOp {
                response: Some(ResponsePut(put)),
            }],
        }))
    }
    async fn compact(
        &self,
        _: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

#[tonic::async_trait]
impl Watch for Constants {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    /// Streams responses with one event per writer, as fast as the client reads.
    async fn watch(
        &self,
        _: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let event = Event {
            kv: Some(kv()),
            ..Event::default()
        };
        let response = WatchResponse {
            header: HEADER,
            events: vec![event; 16],
            ..WatchResponse::default()
        };
        Ok(Response::new(stream::repeat(response).map(Ok).boxed()))
    }
}
