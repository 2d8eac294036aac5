//! The kubelet API: logs, exec, attach, port-forward, the pod list, stats and metrics.
//!
//! Paths and parameters are those of Kubernetes' kubelet, so any API server can call it. Over the
//! network, requests pass [`auth`]. An in-process connection from
//! [`Kubelet::connect`](crate::Kubelet::connect) needs no credentials.

mod auth;
mod exec;
mod logs;
mod port_forward;
mod query;
mod spdy;
mod websocket;

#[cfg(test)]
mod tests;

pub(crate) use auth::{AccessPolicy, Peer};

use crate::{
    agent::Agent,
    containers::logs::LogThreads,
    node::stats::{metrics, summary},
};
use auth::Reviewer;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, combinators::UnsyncBoxBody};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use luthier_env::Cancel;
use luthier_pki::{ServerTls, Subject};
use query::Query;
use rustls::ServerConfig;
use serde_json::json;
use std::{convert::Infallible, io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;

/// A response body, which may be an endless stream.
type Body = UnsyncBoxBody<Bytes, io::Error>;
type HandlerResult = Result<Response<Body>, HttpError>;

/// An error response: a status code and plain text, which the API server passes on to its client.
#[derive(Debug)]
struct HttpError(StatusCode, String);

fn http_error(code: StatusCode, why: impl Into<String>) -> HttpError {
    HttpError(code, why.into())
}

fn bad_request(why: impl Into<String>) -> HttpError {
    http_error(StatusCode::BAD_REQUEST, why)
}

fn full(content_type: &'static str, text: impl Into<Bytes>) -> Response<Body> {
    let body = Full::new(text.into()).map_err(|never| match never {});
    let mut response = Response::new(Body::new(body));
    let value = header::HeaderValue::from_static(content_type);
    response.headers_mut().insert(header::CONTENT_TYPE, value);
    response
}

/// The server of the kubelet API. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct KubeletServer {
    agent: Arc<Agent>,
    reviewer: Arc<Reviewer>,
    log_threads: LogThreads,
}

/// The timeout of a TLS handshake, so that idle sockets cannot accumulate.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The bound on the head of a request, and on the unsent part of a response. A URL has up to 64 KiB.
const MAX_BUFFER_BYTES: usize = 96 << 10;
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

impl KubeletServer {
    pub(crate) fn new(agent: Arc<Agent>) -> Self {
        Self {
            log_threads: LogThreads::new(&agent.env),
            agent,
            reviewer: Arc::new(Reviewer::new()),
        }
    }

    /// Accepts connections until cancelled.
    pub(crate) async fn listen(
        self,
        listener: TcpListener,
        tls: ServerTls,
        access: AccessPolicy,
        cancel: Cancel,
    ) {
        let mut config = ServerConfig::clone(tls.unverifying_config());
        config.alpn_protocols = vec![b"http/1.1".to_vec()]; // upgrades need HTTP/1.1
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let access = Arc::new(access);
        let env = self.agent.env.clone();
        loop {
            let accepted = luthier_env::select! {
                accepted = listener.accept() => accepted,
                () = cancel.cancelled() => return,
            };
            let Ok((stream, from)) = accepted else {
                env.sleep(Duration::from_millis(100)).await; // out of file descriptors
                continue;
            };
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
                let subject = match tls.verify_client(&inner, chain) {
                    Ok(()) => chain.first().and_then(|leaf| Subject::of(leaf).ok()),
                    Err(error) => {
                        tracing::debug!(%from, "rejected a client certificate: {error}");
                        None
                    }
                };
                let peer = access.classify(subject);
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
        let service = service_fn(move |request| {
            let (api, peer) = (self.clone(), peer.clone());
            async move { Ok::<_, Infallible>(api.handle(request, &peer).await) }
        });
        let connection = http1::Builder::new()
            .max_buf_size(MAX_BUFFER_BYTES)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        if let Err(e) = connection.await {
            tracing::debug!("connection to the kubelet ended: {e}");
        }
    }

    async fn handle(&self, request: Request<Incoming>, peer: &Peer) -> Response<Body> {
        let (head, body) = request.into_parts();
        let access = self
            .reviewer
            .check(self.agent.api(), &self.agent.name, peer, &head)
            .await;
        let (uri, health, authorized) = (&head.uri, self.agent.env.health(), access.is_ok());
        let checked = health.respond(uri.path(), uri.query().unwrap_or_default(), authorized);
        let response = if let Some((code, text)) = checked {
            match code {
                200 => Ok(full("text/plain", text)),
                _ => Err(http_error(StatusCode::INTERNAL_SERVER_ERROR, text)),
            }
        } else if let Err(rejection) = access {
            Err(rejection)
        } else {
            self.route(Request::from_parts(head, body)).await
        };
        response.unwrap_or_else(|HttpError(code, why)| {
            let mut response = full("text/plain", why);
            *response.status_mut() = code;
            response
        })
    }

    async fn route(&self, request: Request<Incoming>) -> HandlerResult {
        let path = request.uri().path().to_owned();
        let parts: Vec<&str> = path.trim_end_matches('/').split('/').skip(1).collect();
        let query = Query::parse(request.uri().query().unwrap_or_default());
        let reads = request.method() == Method::GET;
        match *parts.as_slice() {
            ["metrics"] if reads => Ok(full(PROMETHEUS_TEXT, metrics::kubelet(&self.agent).await)),
            ["metrics", "resource"] if reads => {
                Ok(full(PROMETHEUS_TEXT, metrics::resource(&self.agent).await))
            }
            ["pods"] if reads => Ok(self.list()),
            ["stats", "summary"] if reads => {
                match summary::get(&self.agent, query.flag(&["only_cpu_and_memory"])).await {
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
            _ => Err(http_error(StatusCode::NOT_FOUND, "404 page not found")),
        }
    }

    fn list(&self) -> Response<Body> {
        let pods = self.agent.pods.all();
        let items: Vec<&Pod> = pods.iter().map(|p| &**p).collect();
        let list = json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items});
        full("application/json", list.to_string())
    }

    /// Returns a pod that is bound to this node, or a 404 error.
    fn pod(&self, namespace: &str, name: &str, uid: Option<&str>) -> Result<Arc<Pod>, HttpError> {
        self.agent.pods.get(namespace, name, uid).ok_or_else(|| {
            let why =
                format!("pod {name:?} does not exist in namespace {namespace:?} on this node");
            http_error(StatusCode::NOT_FOUND, why)
        })
    }
}
