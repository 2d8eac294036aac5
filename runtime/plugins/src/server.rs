//! A gRPC server on a Unix socket.

mod authority;

use crate::{
    codec::{BytesCodec, MAX_MESSAGE_BYTES, decode, encode},
    error::RpcError,
};
use authority::AuthorityFilter;
use bytes::Bytes;
use futures::{
    Stream, StreamExt, TryStreamExt,
    future::BoxFuture,
    stream::{self, BoxStream, FuturesUnordered},
};
use hyper::{body::Incoming, server::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use luthier_env::{Cancel, Env, select};
use luthier_macros::compiled_once;
use prost::Message;
use std::{
    collections::BTreeMap, convert::Infallible, fmt, future::ready, sync::Arc, time::Duration,
};
use tokio::net::{UnixListener, UnixStream};
use tonic::{Request, Response, Status, body::Body, server::Grpc};

const MAX_CONNECTIONS: usize = 128;
const MAX_CALLS_PER_CONNECTION: u32 = 64;
/// The pause after a failed accept, which usually means that file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

type Method = Arc<dyn Fn(Bytes) -> BoxStream<'static, Result<Bytes, RpcError>> + Send + Sync>;
type Methods = BTreeMap<&'static str, Method>;

/// A gRPC server. It authenticates nobody: the permissions of the socket decide who may call.
///
/// A call's future is dropped when the caller cancels it or disconnects.
pub struct Server {
    env: Env,
    methods: Methods,
}

impl Server {
    /// Creates a server that answers every method with `Unimplemented`.
    pub fn new(env: Env) -> Self {
        Self {
            env,
            methods: Methods::new(),
        }
    }

    /// Adds a unary method, such as `/v1beta1.Registration/Register`.
    #[must_use]
    pub fn with_unary<Q, R, F>(
        self,
        method: &'static str,
        handler: impl Fn(Q) -> F + Send + Sync + 'static,
    ) -> Self
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        F: Future<Output = Result<R, RpcError>> + Send + 'static,
    {
        self.with_stream(method, move |request: Q| stream::once(handler(request)))
    }

    /// Adds a method with one request and a stream of responses.
    #[must_use]
    pub fn with_stream<Q, R, S>(
        mut self,
        method: &'static str,
        handler: impl Fn(Q) -> S + Send + Sync + 'static,
    ) -> Self
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        S: Stream<Item = Result<R, RpcError>> + Send + 'static,
    {
        let encoded = move |request: Bytes| match decode(request) {
            Ok(request) => handler(request).map_ok(|item| encode(&item)).boxed(),
            Err(error) => stream::once(ready(Err(error))).boxed(),
        };
        self.methods.insert(method, Arc::new(encoded));
        self
    }

    /// Serves until `cancel`, and then closes all connections. The socket's file stays.
    #[compiled_once]
    pub async fn serve(self, listener: UnixListener, cancel: Cancel) {
        let methods = Arc::new(self.methods);
        let mut connections = FuturesUnordered::new();
        loop {
            let has_room = connections.len() < MAX_CONNECTIONS;
            select! {
                () = cancel.cancelled() => return,
                Some(()) = connections.next() => {}
                stream = accept(&self.env, &listener), if has_room => {
                    connections.push(serve_connection(stream, methods.clone()));
                }
            }
        }
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.methods.keys()).finish()
    }
}

async fn accept(env: &Env, listener: &UnixListener) -> UnixStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => tracing::warn!("cannot accept a gRPC connection: {error}"),
        }
        env.sleep(ACCEPT_RETRY_DELAY).await;
    }
}

fn serve_connection(stream: UnixStream, methods: Arc<Methods>) -> BoxFuture<'static, ()> {
    let service = hyper::service::service_fn(move |request: http::Request<Incoming>| {
        respond(methods.get(request.uri().path()).cloned(), request)
    });
    let connection = http2::Builder::new(TokioExecutor::new())
        .max_concurrent_streams(MAX_CALLS_PER_CONNECTION)
        .serve_connection(TokioIo::new(AuthorityFilter::new(stream)), service);

    Box::pin(async move {
        if let Err(error) = connection.await {
            tracing::debug!("a gRPC connection failed: {error}");
        }
    })
}

fn respond(
    method: Option<Method>,
    request: http::Request<Incoming>,
) -> BoxFuture<'static, Result<http::Response<Body>, Infallible>> {
    let Some(method) = method else {
        let status = Status::unimplemented(format!("unknown method {}", request.uri().path()));
        return Box::pin(ready(Ok(status.into_http())));
    };

    Box::pin(async move {
        let mut grpc = Grpc::new(BytesCodec).max_decoding_message_size(MAX_MESSAGE_BYTES);
        Ok(grpc.server_streaming(Call(method), request).await)
    })
}

/// A method in the form that tonic calls. On the wire, a unary response is a stream of one.
struct Call(Method);

impl tonic::server::ServerStreamingService<Bytes> for Call {
    type Response = Bytes;
    type ResponseStream = BoxStream<'static, Result<Bytes, Status>>;
    type Future = std::future::Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let responses = (self.0)(request.into_inner()).map_err(RpcError::into_status);
        ready(Ok(Response::new(responses.boxed())))
    }
}
