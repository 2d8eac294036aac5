//! The transport: TLS, HTTP/2 for gRPC, and HTTP/1.1 for probes and metrics.

use super::{
    ServerState, auth::AuthService, cluster::ClusterService, frames, inflight::SMALL_MESSAGE_BYTES,
    kv::KvService, lease::LeaseService, maintenance::MaintenanceService, preface::PrefaceReader,
    unary::unary, watch,
};
use crate::{
    cork::{Corked, Socket},
    proto::{self, DESCRIPTORS, kv_server::Kv},
    streams::StreamExecutor,
};
use futures::future::BoxFuture;
use http::{HeaderValue, header::CONTENT_TYPE};
use hyper::body::{Body as _, Incoming};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto,
};
use luthier_env::{Cancel, Env};
use std::{
    convert::Infallible,
    future::poll_fn,
    io,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};
use tokio_rustls::TlsAcceptor;
use tonic::{Status, body::Body, server::NamedService};
use tower::{Service, ServiceExt};

/// Timeout for the TLS handshake, and again for the client's first bytes.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between warnings about failed handshakes.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);
/// Time that in-flight requests get to finish on shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum concurrent streams per connection.
const MAX_CONCURRENT_STREAMS: u32 = 10_000;
/// HTTP/2 receive window per stream.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// HTTP/2 receive window per connection.
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// Bytes accepted beyond the request limit, so that a slightly larger request gets etcd's error
/// instead of the transport's.
pub(super) const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// The calls whose streams last until their client leaves.
const ENDLESS_CALLS: [&str; 3] = [
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/grpc.health.v1.Health/Watch",
];

/// The set of endpoints that a listener serves.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum ListenerMode {
    All,
    Probes,
}

/// Returns an accept function that sets `TCP_NODELAY`.
pub(super) fn tcp(
    listener: TcpListener,
) -> impl Fn(&mut Context<'_>) -> Poll<io::Result<TcpStream>> {
    move |cx| {
        listener.poll_accept(cx).map_ok(|(stream, _)| {
            let _ = stream.set_nodelay(true);
            stream
        })
    }
}

pub(super) async fn serve<S: Socket>(
    core: Arc<ServerState>,
    mode: ListenerMode,
    accept: impl Fn(&mut Context<'_>) -> Poll<io::Result<S>>,
    tls: Option<Arc<rustls::ServerConfig>>,
    stop: Cancel,
) {
    let env = core.env.clone();
    let acceptor = tls.map(TlsAcceptor::from);
    let services = Arc::new(Services::new(core, mode));
    let accepting = env.check(
        "accept",
        "the etcd client port",
        luthier_env::Impact::Advisory,
    );
    let accepting = accepting.with_grace(Duration::ZERO);
    let closing = Cancel::new();
    let warnings = Arc::new(Semaphore::new(1));
    let (alive, mut ended) = tokio::sync::mpsc::channel::<Infallible>(1);
    loop {
        let accepted = luthier_env::select! {
            () = stop.cancelled() => break,
            accepted = poll_fn(&accept) => accepted,
        };
        let stream = match accepted {
            Ok(stream) => stream,
            Err(error) => {
                // Usually out of file descriptors, so wait for other connections to close.
                accepting.failed(format!("cannot accept a connection: {error}"));
                env.sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        accepting.passed();
        let (services, closing, alive) = (services.clone(), closing.clone(), alive.clone());
        let (acceptor, task_env, warnings) = (acceptor.clone(), env.clone(), warnings.clone());
        let work = async move {
            let _alive = alive;
            let Some(acceptor) = acceptor else {
                return serve_connection(&task_env, services, stream, closing).await;
            };
            match task_env
                .timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream))
                .await
            {
                Ok(Ok(stream)) => serve_connection(&task_env, services, stream, closing).await,
                Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    if let Ok(_permit) = warnings.try_acquire() {
                        let error = crate::tls::readable(error);
                        tracing::warn!(%error, "a client's TLS handshake failed");
                        task_env
                            .timeout(WARNING_INTERVAL, closing.cancelled())
                            .await
                            .ok();
                    }
                }
                _ => {} // Usually a TCP health check.
            }
        };
        env.spawn("etcd/connection", work).detach();
    }
    drop((accept, alive));
    closing.cancel();
    let _ = env.timeout(DRAIN_TIMEOUT, ended.recv()).await;
}

async fn serve_connection(
    env: &Env,
    services: Arc<Services>,
    stream: impl Socket,
    closing: Cancel,
) {
    let mut stream = PrefaceReader::new(stream);
    let has_data = luthier_env::select! {
        has_data = env.timeout(HANDSHAKE_TIMEOUT, stream.read_preface()) => has_data.unwrap_or(false),
        () = closing.cancelled() => false,
    };
    if !has_data {
        return;
    }
    let streams = StreamExecutor::default();
    let socket = Corked::new(stream);
    let mut builder = auto::Builder::new(streams.clone());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HANDSHAKE_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(Duration::from_secs(30))
        .keep_alive_timeout(Duration::from_secs(20));
    let router = Router {
        services,
        closing: closing.clone(),
    };
    let connection = builder.serve_connection(TokioIo::new(socket.clone()), router);
    let mut driver = streams.drive(connection, socket);
    let done = luthier_env::select! {
        done = &mut driver => done,
        () = closing.cancelled() => {
            driver.connection().graceful_shutdown();
            env.timeout(DRAIN_TIMEOUT, driver).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = done {
        tracing::debug!(%error, "client connection failed");
    }
}

type HttpResponse = http::Response<Body>;
pub(super) type ResponseFuture = BoxFuture<'static, Result<HttpResponse, Infallible>>;

/// The hyper service that routes each request to its handler.
struct Router {
    services: Arc<Services>,
    closing: Cancel,
}

/// Ends a stream at the shutdown. grpc-go reports one that is cut after a GOAWAY as an unknown error,
/// after which etcd's client does not resume.
fn until_shutdown(body: Body, closing: Cancel) -> Body {
    if body.is_end_stream() {
        return body;
    }
    frames::until(body, async move {
        closing.cancelled().await;
        Status::unavailable("etcdserver: server stopped")
    })
}

impl hyper::service::Service<http::Request<Incoming>> for Router {
    type Response = HttpResponse;
    type Error = Infallible;
    type Future = ResponseFuture;

    /// Boxes each kind of call separately. One future for all would be kilobytes to allocate and
    /// copy.
    fn call(&self, request: http::Request<Incoming>) -> ResponseFuture {
        let core = self.services.core.clone();
        let grpc = request.headers().get(CONTENT_TYPE);
        if self.services.mode == ListenerMode::Probes
            || !grpc.is_some_and(|t| t.as_bytes().starts_with(b"application/grpc"))
        {
            return Box::pin(async move { Ok(core.probe(request.uri()).await) });
        }
        match request.uri().path().strip_prefix("/etcdserverpb.KV/") {
            Some("Range") => unary(core, request, |kv, r| kv.range(r)),
            Some("Put") => unary(core, request, |kv, r| kv.put(r)),
            Some("DeleteRange") => unary(core, request, |kv, r| kv.delete_range(r)),
            Some("Txn") => unary(core, request, |kv, r| kv.txn(r)),
            _ => {
                let services = self.services.clone();
                let is_endless = ENDLESS_CALLS.contains(&request.uri().path());
                let closing = is_endless.then(|| self.closing.clone());
                Box::pin(async move {
                    let response = core.require_leader(request, |r| services.dispatch(r)).await;
                    Ok(match closing {
                        Some(closing) => response.map(|body| until_shutdown(body, closing)),
                        None => response,
                    })
                })
            }
        }
    }
}

/// The gRPC services of a listener.
struct Services {
    core: Arc<ServerState>,
    mode: ListenerMode,
    kv: proto::kv_server::KvServer<KvService>,
    lease: proto::lease_server::LeaseServer<LeaseService>,
    maintenance: proto::maintenance_server::MaintenanceServer<MaintenanceService>,
    cluster: proto::cluster_server::ClusterServer<ClusterService>,
    auth: proto::auth_server::AuthServer<AuthService>,
    health: tonic_health::pb::health_server::HealthServer<tonic_health::server::HealthService>,
}

/// Calls one of several services by its name.
macro_rules! dispatch { ($name:expr, $request:expr, $($service:expr),*) => {
    match $name {
        $(name if name == service_name(&$service) => $service.clone().call($request).await,)*
        _ => Ok(Status::unimplemented(format!("unknown service {}", $name)).into_http()),
    }
} }

fn service_name<S: NamedService>(_: &S) -> &'static str {
    S::NAME
}

impl Services {
    fn new(core: Arc<ServerState>, mode: ListenerMode) -> Self {
        Self {
            kv: proto::kv_server::KvServer::new(KvService(core.clone()))
                .max_decoding_message_size(SMALL_MESSAGE_BYTES)
                .max_encoding_message_size(usize::MAX),
            lease: proto::lease_server::LeaseServer::new(LeaseService(core.clone()))
                .max_decoding_message_size(SMALL_MESSAGE_BYTES),
            maintenance: proto::maintenance_server::MaintenanceServer::new(MaintenanceService(
                core.clone(),
            ))
            .max_decoding_message_size(SMALL_MESSAGE_BYTES),
            cluster: proto::cluster_server::ClusterServer::new(ClusterService(core.clone()))
                .max_decoding_message_size(SMALL_MESSAGE_BYTES),
            auth: proto::auth_server::AuthServer::new(AuthService(core.clone()))
                .max_decoding_message_size(SMALL_MESSAGE_BYTES),
            health: tonic_health::pb::health_server::HealthServer::new(
                tonic_health::server::HealthService::from_health_reporter(
                    tonic_health::server::HealthReporter::new(),
                ),
            )
            .max_decoding_message_size(SMALL_MESSAGE_BYTES),
            core,
            mode,
        }
    }

    async fn dispatch(&self, request: http::Request<Incoming>) -> HttpResponse {
        const VALID_DESCRIPTORS: &str = "the build script generates valid descriptors";
        // Built on demand, because it is rarely used and takes memory.
        let reflection = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(DESCRIPTORS)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        let uri = request.uri().clone();
        let name = uri.path().split('/').nth(1).unwrap_or_default();
        let result: Result<HttpResponse, Infallible> = match name {
            "grpc.reflection.v1.ServerReflection" => {
                let service = reflection().build_v1().expect(VALID_DESCRIPTORS);
                service
                    .max_decoding_message_size(SMALL_MESSAGE_BYTES)
                    .oneshot(request)
                    .await
            }
            "grpc.reflection.v1alpha.ServerReflection" => {
                let service = reflection().build_v1alpha().expect(VALID_DESCRIPTORS);
                service
                    .max_decoding_message_size(SMALL_MESSAGE_BYTES)
                    .oneshot(request)
                    .await
            }
            _ if uri.path() == "/etcdserverpb.Watch/Watch" => Ok(watch::serve(
                self.core.clone(),
                Body::new(request.into_body()),
            )),
            name => dispatch!(
                name,
                request,
                self.kv,
                self.lease,
                self.maintenance,
                self.cluster,
                self.auth,
                self.health
            ),
        };
        let mut response = result.unwrap_or_else(|never| match never {});
        map_oversize_status(&mut response);
        response
    }
}

/// Changes tonic's status for an oversized message to `ResourceExhausted`, which Go clients expect.
fn map_oversize_status(response: &mut HttpResponse) {
    const CODE: &str = "grpc-status";
    let text = response
        .headers()
        .get("grpc-message")
        .map(HeaderValue::as_bytes);
    let large = text.is_some_and(|t| t.starts_with(b"Error,%20decoded%20message%20length"));
    if large {
        let exhausted = HeaderValue::from(tonic::Code::ResourceExhausted as i32);
        response.headers_mut().insert(CODE, exhausted);
    }
}
