//! The server on a socket: TLS, HTTP/2 for gRPC, and the few HTTP/1.1 paths by which etcd is probed.

use super::{
    Core, auth::AuthService, cluster::ClusterService, flight::SMALL, kv::KvService,
    lease::LeaseService, maintenance::MaintenanceService, preface::Begun, unary::unary, watch,
};
use crate::{
    cork::{Corked, Socket},
    proto::{self, DESCRIPTORS, kv_server::Kv},
    streams::Streams,
};
use futures::future::BoxFuture;
use http::{HeaderValue, header::CONTENT_TYPE};
use hyper::body::Incoming;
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

/// How long a client may take for the handshake, and for its first bytes.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// After a handshake that failed, so long no other is logged.
const QUIET: Duration = Duration::from_secs(1);
/// At the end, answers under way have so long.
const DRAIN: Duration = Duration::from_secs(5);
/// Streams of one connection at a time.
const STREAMS: u32 = 10_000;
/// What a client may send before it is read: of one stream, of a connection.
const WINDOWS: (u32, u32) = (1 << 20, 4 << 20);
/// Beyond a request's own limit, so that it is refused in the right words and not by the transport.
pub(super) const SLACK: usize = 512 << 10;

/// What a listener answers.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum Offer {
    Everything,
    Probes,
}

/// Accepts connections that send without delay.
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
    core: Arc<Core>,
    offer: Offer,
    accept: impl Fn(&mut Context<'_>) -> Poll<io::Result<S>>,
    tls: Option<Arc<rustls::ServerConfig>>,
    stop: Cancel,
) {
    let env = core.env.clone();
    let acceptor = tls.map(TlsAcceptor::from);
    let services = Arc::new(Services::new(core, offer));
    let (closing, warnings) = (Cancel::new(), Arc::new(Semaphore::new(1)));
    let (alive, mut ended) = tokio::sync::mpsc::channel::<Infallible>(1);
    loop {
        let accepted = luthier_env::select! {
            () = stop.cancelled() => break,
            accepted = poll_fn(&accept) => accepted,
        };
        let stream = match accepted {
            Ok(stream) => stream,
            Err(error) => {
                // out of file descriptors, mostly: others close in time
                tracing::warn!(%error, "cannot accept a connection");
                env.sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        let (services, closing, alive) = (services.clone(), closing.clone(), alive.clone());
        let (acceptor, own, warnings) = (acceptor.clone(), env.clone(), warnings.clone());
        let work = async move {
            let _alive = alive;
            let Some(acceptor) = acceptor else {
                return converse(&own, services, stream, closing).await;
            };
            match own.timeout(HANDSHAKE, acceptor.accept(stream)).await {
                Ok(Ok(stream)) => converse(&own, services, stream, closing).await,
                Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    if let Ok(_turn) = warnings.try_acquire() {
                        tracing::warn!(%error, "a client's TLS handshake failed");
                        own.timeout(QUIET, closing.cancelled()).await.ok();
                    }
                }
                _ => {} // a probe of the port, mostly
            }
        };
        env.spawn("etcd/connection", work).detach();
    }
    drop((accept, alive));
    closing.cancel();
    let _ = env.timeout(DRAIN, ended.recv()).await;
}

async fn converse(env: &Env, services: Arc<Services>, stream: impl Socket, closing: Cancel) {
    let mut stream = Begun::new(stream);
    let begun = luthier_env::select! {
        begun = env.timeout(HANDSHAKE, stream.begin()) => begun.unwrap_or(false),
        () = closing.cancelled() => false,
    };
    if !begun {
        return;
    }
    let (streams, socket) = (Streams::default(), Corked::new(stream));
    let mut builder = auto::Builder::new(streams.clone());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HANDSHAKE);
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_concurrent_streams(STREAMS)
        .initial_stream_window_size(WINDOWS.0)
        .initial_connection_window_size(WINDOWS.1)
        .keep_alive_interval(Duration::from_secs(30))
        .keep_alive_timeout(Duration::from_secs(20));
    let connection = builder.serve_connection(TokioIo::new(socket.clone()), Router(services));
    let mut together = streams.of(connection, socket);
    let done = luthier_env::select! {
        done = &mut together => done,
        () = closing.cancelled() => {
            together.connection().graceful_shutdown();
            env.timeout(DRAIN, together).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = done {
        tracing::debug!(%error, "a connection ended early");
    }
}

type Answer = http::Response<Body>;
pub(super) type Answering = BoxFuture<'static, Result<Answer, Infallible>>;

/// Finds what answers a request.
struct Router(Arc<Services>);

impl hyper::service::Service<http::Request<Incoming>> for Router {
    type Response = Answer;
    type Error = Infallible;
    type Future = Answering;

    /// Each kind of call has a future of its own size: one for all would be kilobytes to allocate and copy.
    fn call(&self, request: http::Request<Incoming>) -> Answering {
        let core = self.0.core.clone();
        let grpc = request.headers().get(CONTENT_TYPE);
        if self.0.offer == Offer::Probes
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
                let services = self.0.clone();
                Box::pin(
                    async move { Ok(core.require_leader(request, |r| services.dispatch(r)).await) },
                )
            }
        }
    }
}

/// Everything that can be called, by the name of its service.
struct Services {
    core: Arc<Core>,
    offer: Offer,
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
        $(name if name == named(&$service) => $service.clone().call($request).await,)*
        _ => Ok(Status::unimplemented(format!("unknown service {}", $name)).into_http()),
    }
} }

fn named<S: NamedService>(_: &S) -> &'static str {
    S::NAME
}

impl Services {
    fn new(core: Arc<Core>, offer: Offer) -> Self {
        Self {
            kv: proto::kv_server::KvServer::new(KvService(core.clone()))
                .max_decoding_message_size(SMALL)
                .max_encoding_message_size(usize::MAX),
            lease: proto::lease_server::LeaseServer::new(LeaseService(core.clone()))
                .max_decoding_message_size(SMALL),
            maintenance: proto::maintenance_server::MaintenanceServer::new(MaintenanceService(
                core.clone(),
            ))
            .max_decoding_message_size(SMALL),
            cluster: proto::cluster_server::ClusterServer::new(ClusterService(core.clone()))
                .max_decoding_message_size(SMALL),
            auth: proto::auth_server::AuthServer::new(AuthService(core.clone()))
                .max_decoding_message_size(SMALL),
            health: tonic_health::pb::health_server::HealthServer::new(
                tonic_health::server::HealthService::from_health_reporter(
                    tonic_health::server::HealthReporter::new(),
                ),
            )
            .max_decoding_message_size(SMALL),
            core,
            offer,
        }
    }

    async fn dispatch(&self, request: http::Request<Incoming>) -> Answer {
        const WHOLE: &str = "the build has written it";
        // made when it is asked for, which is seldom: it takes memory
        let reflection = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(DESCRIPTORS)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        let uri = request.uri().clone();
        let name = uri.path().split('/').nth(1).unwrap_or_default();
        let answered: Result<Answer, Infallible> = match name {
            "grpc.reflection.v1.ServerReflection" => {
                let service = reflection().build_v1().expect(WHOLE);
                service
                    .max_decoding_message_size(SMALL)
                    .oneshot(request)
                    .await
            }
            "grpc.reflection.v1alpha.ServerReflection" => {
                let service = reflection().build_v1alpha().expect(WHOLE);
                service
                    .max_decoding_message_size(SMALL)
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
        let mut answer = answered.unwrap_or_else(|never| match never {});
        in_their_words(&mut answer);
        answer
    }
}

/// A message beyond the transport's limit is refused with another code here than clients in Go expect.
fn in_their_words(answer: &mut Answer) {
    const CODE: &str = "grpc-status";
    let text = answer
        .headers()
        .get("grpc-message")
        .map(HeaderValue::as_bytes);
    let large = text.is_some_and(|t| t.starts_with(b"Error,%20decoded%20message%20length"));
    if large {
        let exhausted = HeaderValue::from(tonic::Code::ResourceExhausted as i32);
        answer.headers_mut().insert(CODE, exhausted);
    }
}
