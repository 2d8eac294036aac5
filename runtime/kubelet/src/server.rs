//! The kubelet API: logs, exec, attach, port-forward, pod lists, stats, metrics and settings.
//!
//! Paths and parameters are those of Kubernetes' kubelet (pkg/kubelet/server/server.go), so any API
//! server can call it. Over the network, requests pass [`auth`]. An in-process connection from
//! [`Kubelet::connect`](crate::Kubelet::connect) needs no credentials.

mod auth;
mod checkpoint;
mod exec;
mod health;
mod introspection;
mod linger;
mod logs;
mod node_logs;
mod port_forward;
mod query;
mod revocable;
mod spdy;
mod websocket;

#[cfg(test)]
mod metrics_tests;
#[cfg(test)]
mod tests;

pub(crate) use auth::{AccessPolicy, Peer};

use crate::{
    agent::{
        api::ApiServer,
        config::{ClusterDns, ResolvConf},
        directories::Directories,
        local_node::LocalNode,
        node_state::NodeState,
        pages::Pages,
        pod_manager::PodManager,
        records::RecordStore,
    },
    node::stats::{StatsCollector, cadvisor, metrics, probes, summary},
    settings::{
        machine::{Host, Machine},
        options::KubeletOptions,
    },
};
use auth::Reviewer;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header, request::Parts};
use http_body_util::{BodyExt, Full, combinators::UnsyncBoxBody};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use introspection::Settings;
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use luthier_containers::logs::LogReader;
use luthier_env::{Cancel, Env, WallTime};
use luthier_pki::ServerTls;
use luthier_runtime::ContainerRuntime;
use nix::sys::socket::{setsockopt, sockopt};
use query::Query;
use revocable::Granted;
use rustls::ServerConfig;
use std::{convert::Infallible, io, sync::Arc, task::Poll, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

/// A response body, which may be an endless stream.
type Body = UnsyncBoxBody<Bytes, io::Error>;
type HandlerResult = Result<Response<Body>, HttpError>;

/// The state and the services that the kubelet API exposes.
pub(crate) struct ServerContext {
    pub(crate) env: Env,
    pub(crate) client: Client,
    pub(crate) runtime: Arc<dyn ContainerRuntime>,
    pub(crate) node: LocalNode,
    pub(crate) directories: Directories,
    pub(crate) machine: Arc<Machine>,
    pub(crate) options: Arc<KubeletOptions>,
    pub(crate) pods: Arc<PodManager>,
    pub(crate) records: Arc<RecordStore>,
    pub(crate) node_state: Arc<NodeState>,
    pub(crate) dns: ClusterDns,
    pub(crate) resolv_conf: ResolvConf,
    pub(crate) pages: Pages,
    pub(crate) started: WallTime,
    pub(crate) host: Option<Host>,
    pub(crate) stats_collector: StatsCollector,
}

impl ServerContext {
    fn api(&self) -> ApiServer<'_> {
        ApiServer {
            env: &self.env,
            client: &self.client,
        }
    }
}

/// An error response: a status code and plain text, which the API server passes on to its client.
#[derive(Debug)]
struct HttpError(StatusCode, String);

fn http_error(code: StatusCode, why: impl Into<String>) -> HttpError {
    HttpError(code, why.into())
}

fn bad_request(why: impl Into<String>) -> HttpError {
    http_error(StatusCode::BAD_REQUEST, why)
}

fn not_allowed(why: &str) -> HttpError {
    http_error(StatusCode::METHOD_NOT_ALLOWED, why)
}

/// Sets the options of a connection, so that an idle one ends if its client vanishes.
fn configure(stream: &TcpStream) -> io::Result<()> {
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    #[cfg(not(target_vendor = "apple"))]
    setsockopt(stream, sockopt::TcpKeepIdle, &KEEPALIVE_SECONDS)?;
    #[cfg(target_vendor = "apple")]
    setsockopt(stream, sockopt::TcpKeepAlive, &KEEPALIVE_SECONDS)?;
    setsockopt(stream, sockopt::TcpKeepInterval, &KEEPALIVE_SECONDS)?;
    stream.set_nodelay(true)
}

fn full(content_type: &'static str, text: impl Into<Bytes>) -> Response<Body> {
    let body = Full::new(text.into()).map_err(|never| match never {});
    let mut response = Response::new(Body::new(body));
    let value = header::HeaderValue::from_static(content_type);
    response.headers_mut().insert(header::CONTENT_TYPE, value);
    response
}

fn json_page(rendered: io::Result<String>) -> HandlerResult {
    match rendered {
        Ok(json) => Ok(full("application/json", json)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(http_error(StatusCode::NOT_FOUND, "404 page not found"))
        }
        Err(error) => Err(http_error(
            StatusCode::INTERNAL_SERVER_ERROR,
            error.to_string(),
        )),
    }
}

/// The server of the kubelet API. Clones share their state.
#[derive(Clone)]
pub(crate) struct KubeletServer {
    context: Arc<ServerContext>,
    reviewer: Arc<Reviewer>,
    log_reader: LogReader,
}

/// The timeout of a TLS handshake, so that idle sockets cannot accumulate.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The bound on the head of a request, and on the unsent part of a response. A URL has up to 64 KiB.
const MAX_BUFFER_BYTES: usize = 96 << 10;
const KEEPALIVE_SECONDS: u32 = 30;
/// The time without a write after which a stream sends a heartbeat. While a pod does not read its
/// input, neither the client's pings nor its departure are read, and only a write notices the latter.
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(20);
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

impl KubeletServer {
    pub(crate) fn new(context: Arc<ServerContext>) -> Self {
        Self {
            log_reader: LogReader::new(&context.env)
                .with_memory_disk(context.runtime.memory_disk().cloned()),
            context,
            reviewer: Arc::new(Reviewer::new()),
        }
    }

    /// Accepts connections until cancelled.
    pub(crate) async fn listen(
        self,
        listeners: Vec<TcpListener>,
        tls: ServerTls,
        access: AccessPolicy,
        cancel: Cancel,
    ) {
        let mut config = ServerConfig::clone(tls.unverifying_config());
        config.alpn_protocols = vec![b"http/1.1".to_vec()]; // upgrades need HTTP/1.1
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let access = Arc::new(access);
        let env = self.context.env.clone();
        loop {
            let next = std::future::poll_fn(|cx| {
                let mut all = listeners.iter().map(|one| one.poll_accept(cx));
                all.find(Poll::is_ready).unwrap_or(Poll::Pending)
            });
            let accepted = luthier_env::select! {
                accepted = next => accepted,
                () = cancel.cancelled() => return,
            };
            let Ok((stream, from)) = accepted else {
                env.sleep(Duration::from_millis(100)).await; // out of file descriptors
                continue;
            };
            if let Err(error) = configure(&stream) {
                tracing::debug!(%from, "cannot set the options of a connection: {error}");
            }
            let (api, acceptor, access) = (self.clone(), acceptor.clone(), access.clone());
            let (inner, cancel, tls) = (env.clone(), cancel.clone(), tls.clone());
            let work = async move {
                let handshake = inner
                    .timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream))
                    .await;
                let Ok(Ok(stream)) = handshake else {
                    return tracing::debug!(%from, "the TLS handshake failed or timed out");
                };
                let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
                let certificate = match tls.verify_client(&inner, chain) {
                    Ok(()) => chain.first().map(|leaf| &leaf[..]),
                    Err(error) => {
                        tracing::debug!(%from, "rejected a client certificate: {error}");
                        None
                    }
                };
                let peer = access.classify(certificate);
                luthier_env::select! {
                    () = api.serve(stream, peer) => {},
                    () = cancel.cancelled() => {},
                }
            };
            env.spawn("connection to the kubelet", work).detach();
        }
    }

    /// Serves the requests of one connection.
    pub(crate) async fn serve(
        self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        peer: Peer,
    ) {
        let granted = Granted::default();
        if !matches!(&peer, Peer::Certified(user) if auth::is_node(user)) {
            return self.serve_http(stream, peer, granted).await;
        }

        let serve = |relayed| {
            self.clone()
                .serve_http(relayed, peer.clone(), granted.clone())
        };
        let is_allowed = || self.is_still_allowed(&peer, &granted);
        Box::pin(revocable::relay(
            &self.context.env,
            stream,
            &granted,
            serve,
            is_allowed,
        ))
        .await;
    }

    /// Reviews a connection's last request again. As for a new one, a failed review denies it.
    async fn is_still_allowed(&self, peer: &Peer, granted: &Granted) -> bool {
        let Some(head) = granted.get() else {
            return true;
        };
        let context = &self.context;
        self.reviewer
            .check(context.api(), &context.node.name, peer, &head)
            .await
            .is_ok()
    }

    async fn serve_http(
        self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        peer: Peer,
        granted: Granted,
    ) {
        let service = service_fn(move |request| {
            let (api, peer) = (self.clone(), peer.clone());
            let granted = granted.clone();
            async move { Ok::<_, Infallible>(api.handle(request, &peer, &granted).await) }
        });
        let connection = http1::Builder::new()
            .max_buf_size(MAX_BUFFER_BYTES)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        if let Err(e) = connection.await {
            tracing::debug!("connection to the kubelet ended: {e}");
        }
    }

    async fn handle(
        &self,
        request: Request<Incoming>,
        peer: &Peer,
        granted: &Granted,
    ) -> Response<Body> {
        let (head, body) = request.into_parts();
        let access = self
            .reviewer
            .check(self.context.api(), &self.context.node.name, peer, &head)
            .await;
        let response = match access {
            Ok(()) => {
                granted.set(&head);
                self.route(Request::from_parts(head, body)).await
            }
            Err(rejection) => self
                .respond_without_access(peer, &head)
                .unwrap_or(Err(rejection)),
        };
        response.unwrap_or_else(|HttpError(code, why)| {
            let mut response = full("text/plain", why);
            *response.status_mut() = code;
            response
        })
    }

    /// Returns the response to a health probe, which needs no credentials. A client that presents
    /// some is held to its rights at `/healthz`, as in Kubernetes.
    fn respond_without_access(&self, peer: &Peer, head: &Parts) -> Option<HandlerResult> {
        let has_credentials =
            matches!(peer, Peer::Certified(_)) || head.headers.contains_key(header::AUTHORIZATION);
        if has_credentials && head.uri.path().starts_with("/healthz") {
            return None;
        }
        let results = &self.context.node_state.counters;
        health::respond(self.context.env.health(), results, &head.uri, false)
    }

    async fn route(&self, request: Request<Incoming>) -> HandlerResult {
        let context = &*self.context;
        let counters = &context.node_state.counters;
        if let Some(response) = health::respond(context.env.health(), counters, request.uri(), true)
        {
            return response;
        }

        let path = request.uri().path().to_owned();
        let parts: Vec<&str> = path.trim_end_matches('/').split('/').skip(1).collect();
        let query = Query::parse(request.uri().query().unwrap_or_default());
        let reads = request.method() == Method::GET;
        let creates = request.method() == Method::POST;
        match *parts.as_slice() {
            ["metrics"] if reads => Ok(full(
                PROMETHEUS_TEXT,
                metrics::kubelet(&context.stats_collector).await,
            )),
            ["metrics", "resource"] if reads => Ok(full(
                PROMETHEUS_TEXT,
                metrics::resource(&context.stats_collector).await,
            )),
            ["metrics", "cadvisor"] if reads => Ok(full(
                PROMETHEUS_TEXT,
                cadvisor::render(&context.stats_collector).await,
            )),
            ["metrics", "probes"] if reads => {
                Ok(full(PROMETHEUS_TEXT, probes::render(&context.pods)))
            }
            ["metrics", "slis"] if reads => Ok(full(PROMETHEUS_TEXT, counters.slis().to_string())),
            ["pods"] if reads => Ok(introspection::pods(&context.pods)),
            ["runningpods"] if reads => {
                introspection::running_pods(&context.env, &*context.runtime).await
            }
            ["configz"] if reads => Ok(introspection::configz(&self.settings())),
            ["flagz"] if reads => Ok(introspection::flagz(&self.settings(), request.headers())),
            ["statusz"] if reads => Ok(introspection::statusz(
                context.started,
                context.env.wall(),
                request.headers(),
            )),
            ["logs", ..] if reads => {
                let root = context.host.map(Host::log_directory);
                node_logs::handle(&self.log_reader, root, &path, request.headers()).await
            }
            ["debug", "pprof", ..] => Err(not_allowed("profiling endpoint is disabled.")),
            ["debug", "flags", "v"] => Err(not_allowed("flags endpoint is disabled.")),
            ["checkpoint", ns, pod, container] if creates => {
                let pod = self.pod(ns, pod, None)?;
                checkpoint::handle(self, &pod, container, &query).await
            }
            ["run", ns, pod, container] if creates => {
                let pod = self.pod(ns, pod, None)?;
                exec::run(self, &pod, container, &query).await
            }
            ["run", ns, pod, uid, container] if creates => {
                let pod = self.pod(ns, pod, Some(uid))?;
                exec::run(self, &pod, container, &query).await
            }
            ["run" | "checkpoint", ..] if !creates => Err(not_allowed("the method must be POST")),
            // Otherwise the right to update or delete `nodes/proxy` would allow commands.
            ["exec" | "attach" | "portForward", ..] if !reads && !creates => {
                Err(not_allowed("the method must be GET or POST"))
            }
            ["stats", "summary"] if reads => {
                match summary::get(
                    &self.context.stats_collector,
                    query.flag(&["only_cpu_and_memory"]),
                )
                .await
                {
                    Ok(summary) => Ok(full("application/json", summary.to_string())),
                    Err(why) => Err(http_error(StatusCode::INTERNAL_SERVER_ERROR, why)),
                }
            }
            ["containerLogs", ns, pod, container] if reads => {
                let pod = self.pod(ns, pod, None)?;
                logs::handle(self, &pod, container, &query).await
            }
            ["exec", ns, pod, container] => {
                let pod = self.pod(ns, pod, None)?;
                exec::exec(self, &pod, container, &query, request).await
            }
            ["exec", ns, pod, uid, container] => {
                let pod = self.pod(ns, pod, Some(uid))?;
                exec::exec(self, &pod, container, &query, request).await
            }
            ["attach", ns, pod, container] => {
                let pod = self.pod(ns, pod, None)?;
                exec::attach(self, &pod, container, &query, request).await
            }
            ["attach", ns, pod, uid, container] => {
                let pod = self.pod(ns, pod, Some(uid))?;
                exec::attach(self, &pod, container, &query, request).await
            }
            ["portForward", ns, pod] => {
                let pod = self.pod(ns, pod, None)?;
                port_forward::handle(self, &pod, &query, request).await
            }
            ["portForward", ns, pod, uid] => {
                let pod = self.pod(ns, pod, Some(uid))?;
                port_forward::handle(self, &pod, &query, request).await
            }
            [name] if reads && context.pages.contains_key(name) => {
                json_page(context.pages[name]().await)
            }
            _ => Err(http_error(StatusCode::NOT_FOUND, "404 page not found")),
        }
    }

    fn settings(&self) -> Settings {
        let context = &self.context;
        let pods = &context.pods.config;
        let mut options = KubeletOptions::clone(&context.options);
        // The builder can set these too.
        options.static_pod_path.clone_from(&pods.static_pod_path);
        options.pod_max_pids = pods.pod_max_pids;
        options.swap_behavior = pods.swap_behavior;
        Settings {
            options,
            node: context.node.get(),
            max_pods: context.machine.pods,
            dns: context.dns.clone(),
            resolv_conf: context.resolv_conf.clone(),
            root: context.directories.root.clone(),
        }
    }

    /// Returns a pod that is bound to this node, or a 404 error.
    fn pod(&self, namespace: &str, name: &str, uid: Option<&str>) -> Result<Arc<Pod>, HttpError> {
        self.context.pods.get(namespace, name, uid).ok_or_else(|| {
            let why =
                format!("pod {name:?} does not exist in namespace {namespace:?} on this node");
            http_error(StatusCode::NOT_FOUND, why)
        })
    }
}
