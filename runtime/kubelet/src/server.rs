//! The kubelet API: logs, exec, attach, port-forward, the pod list, stats and metrics.
//!
//! Paths and parameters are those of Kubernetes' kubelet, so any API server can call it. Over the
//! network only a client whose certificate names the API server is authorized. An in-process
//! connection from [`Kubelet::connect`](crate::Kubelet::connect) needs no certificate.

mod exec;
mod logs;
mod port_forward;
mod query;
mod spdy;
mod stats;
mod websocket;

#[cfg(test)]
mod tests;

use crate::agent::Agent;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, combinators::UnsyncBoxBody};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use luthier_core::MetricSet;
use luthier_env::Cancel;
use luthier_kube::{ObjectKey, Objects};
use luthier_pki::Subject;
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
    pods: Objects<Pod>,
}

/// The timeout of a TLS handshake, so that idle sockets cannot accumulate.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

impl KubeletServer {
    pub(crate) fn new(agent: Arc<Agent>, pods: Objects<Pod>) -> Self {
        Self { agent, pods }
    }

    /// Accepts connections until cancelled. A client is authorized if its certificate names one of
    /// `clients`.
    pub(crate) async fn listen(
        self,
        listener: TcpListener,
        tls: Arc<ServerConfig>,
        clients: Vec<String>,
        cancel: Cancel,
    ) {
        let mut tls = (*tls).clone();
        tls.alpn_protocols = vec![b"http/1.1".to_vec()]; // upgrades need HTTP/1.1
        let acceptor = TlsAcceptor::from(Arc::new(tls));
        let clients = Arc::new(clients);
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
            let (api, acceptor, clients) = (self.clone(), acceptor.clone(), clients.clone());
            let (inner, cancel) = (env.clone(), cancel.clone());
            let work = async move {
                let handshake = inner
                    .timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream))
                    .await;
                let Ok(Ok(stream)) = handshake else {
                    return tracing::debug!(%from, "the TLS handshake failed or timed out");
                };
                let certificate = stream.get_ref().1.peer_certificates();
                let subject = certificate.and_then(|c| Subject::of(c.first()?).ok());
                let authorized = subject.is_some_and(|s| clients.contains(&s.user));
                luthier_env::select! {
                    () = api.serve(stream, authorized) => {},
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
        authorized: bool,
    ) {
        let service = service_fn(move |request| {
            let api = self.clone();
            async move { Ok::<_, Infallible>(api.handle(request, authorized).await) }
        });
        let connection = http1::Builder::new()
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        if let Err(e) = connection.await {
            tracing::debug!("connection to the kubelet ended: {e}");
        }
    }

    async fn handle(&self, request: Request<Incoming>, authorized: bool) -> Response<Body> {
        let (uri, health) = (request.uri(), self.agent.env.health());
        let checked = health.respond(uri.path(), uri.query().unwrap_or_default(), authorized);
        let response = if let Some((code, text)) = checked {
            match code {
                200 => Ok(full("text/plain", text)),
                _ => Err(http_error(StatusCode::INTERNAL_SERVER_ERROR, text)),
            }
        } else if !authorized {
            Err(http_error(StatusCode::UNAUTHORIZED, "Unauthorized"))
        } else {
            self.route(request).await
        };
        response.unwrap_or_else(|HttpError(code, why)| {
            let mut response = full("text/plain", why);
            *response.status_mut() = code;
            response
        })
    }

    async fn route(&self, request: Request<Incoming>) -> HandlerResult {
        let path = request.uri().path().to_owned();
        let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
        let query = Query::parse(request.uri().query().unwrap_or_default());
        let reads = request.method() == Method::GET;
        match *parts.as_slice() {
            ["metrics"] if reads => {
                let metrics = MetricSet::default().with_health(self.agent.env.health());
                Ok(full("text/plain", metrics.to_string()))
            }
            ["pods"] if reads => Ok(self.list()),
            ["stats", "summary"] if reads => stats::summary(&self.agent).await,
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
        let pods = self.pods.by_index("node", &self.agent.name);
        let items: Vec<&Pod> = pods.iter().map(|p| &**p).collect();
        let list = json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items});
        full("application/json", list.to_string())
    }

    /// Returns a pod that is bound to this node, or a 404 error.
    fn pod(&self, namespace: &str, name: &str, uid: Option<&str>) -> Result<Arc<Pod>, HttpError> {
        let pod = self.pods.get(&ObjectKey::new(namespace, name));
        let here = |p: &Arc<Pod>| {
            let node = p.spec.as_ref().and_then(|s| s.node_name.as_deref());
            node == Some(&self.agent.name)
                && uid.is_none_or(|uid| p.metadata.uid.as_deref() == Some(uid))
        };
        pod.filter(here).ok_or_else(|| {
            let why =
                format!("pod {name:?} does not exist in namespace {namespace:?} on this node");
            http_error(StatusCode::NOT_FOUND, why)
        })
    }
}
