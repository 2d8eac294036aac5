//! What the API server asks a node for: logs, exec, attach, port-forward, pods, figures.
//!
//! Paths and parameters are those of Kubernetes' kubelet, so that any API server can ask. Over the network only a client
//! whose certificate names the API server is answered; in process a [`connect`](crate::Kubelet::connect)ion needs none.

mod exec;
mod forward;
mod logs;
mod mux;
mod query;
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

/// A body that may go on for ever.
type Body = UnsyncBoxBody<Bytes, io::Error>;
type Answer = Result<Response<Body>, Refusal>;

/// Why a request is not answered: plain text, as the API server passes it on.
#[derive(Debug)]
struct Refusal(StatusCode, String);

fn refuse(code: StatusCode, why: impl Into<String>) -> Refusal {
    Refusal(code, why.into())
}

fn bad(why: impl Into<String>) -> Refusal {
    refuse(StatusCode::BAD_REQUEST, why)
}

fn full(content_type: &'static str, text: impl Into<Bytes>) -> Response<Body> {
    let body = Full::new(text.into()).map_err(|never| match never {});
    let mut answer = Response::new(Body::new(body));
    let value = header::HeaderValue::from_static(content_type);
    answer.headers_mut().insert(header::CONTENT_TYPE, value);
    answer
}

/// The kubelet's own API. Clones share everything.
#[derive(Clone, Debug)]
pub(crate) struct NodeApi {
    agent: Arc<Agent>,
    pods: Objects<Pod>,
}

/// Handshakes that take longer are given up, so that idle sockets cannot pile up.
const HANDSHAKE: Duration = Duration::from_secs(10);

impl NodeApi {
    pub(crate) fn new(agent: Arc<Agent>, pods: Objects<Pod>) -> Self {
        Self { agent, pods }
    }

    /// Answers clients whose certificate names one of `clients` until cancelled.
    pub(crate) async fn listen(
        self,
        listener: TcpListener,
        tls: Arc<ServerConfig>,
        clients: Vec<String>,
        cancel: Cancel,
    ) {
        let mut tls = (*tls).clone();
        tls.alpn_protocols = vec![b"http/1.1".to_vec()]; // connections are upgraded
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
                let shaken = inner.timeout(HANDSHAKE, acceptor.accept(stream)).await;
                let Ok(Ok(stream)) = shaken else {
                    return tracing::debug!(%from, "no TLS connection");
                };
                let certificate = stream.get_ref().1.peer_certificates();
                let subject = certificate.and_then(|c| Subject::of(c.first()?).ok());
                let known = subject.is_some_and(|s| clients.contains(&s.user));
                luthier_env::select! {
                    () = api.serve(stream, known) => {},
                    () = cancel.cancelled() => {},
                }
            };
            env.spawn("connection to the kubelet", work).detach();
        }
    }

    /// Answers what comes over one connection.
    pub(crate) async fn serve(
        self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        known: bool,
    ) {
        let answer = service_fn(move |request| {
            let api = self.clone();
            async move { Ok::<_, Infallible>(api.answer(request, known).await) }
        });
        let connection = http1::Builder::new()
            .serve_connection(TokioIo::new(stream), answer)
            .with_upgrades();
        if let Err(e) = connection.await {
            tracing::debug!("connection to the kubelet ended: {e}");
        }
    }

    async fn answer(&self, request: Request<Incoming>, known: bool) -> Response<Body> {
        let (uri, health) = (request.uri(), self.agent.env.health());
        let checked = health.respond(uri.path(), uri.query().unwrap_or_default(), known);
        let answer = if let Some((code, text)) = checked {
            match code {
                200 => Ok(full("text/plain", text)),
                _ => Err(refuse(StatusCode::INTERNAL_SERVER_ERROR, text)),
            }
        } else if !known {
            Err(refuse(StatusCode::UNAUTHORIZED, "Unauthorized"))
        } else {
            self.route(request).await
        };
        answer.unwrap_or_else(|Refusal(code, why)| {
            let mut answer = full("text/plain", why);
            *answer.status_mut() = code;
            answer
        })
    }

    async fn route(&self, request: Request<Incoming>) -> Answer {
        let path = request.uri().path().to_owned();
        let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
        let query = Query::read(request.uri().query().unwrap_or_default());
        let reads = request.method() == Method::GET;
        match *parts.as_slice() {
            ["metrics"] if reads => Ok(full("text/plain", self.agent.env.health().to_string())),
            ["pods"] if reads => Ok(self.list()),
            ["stats", "summary"] if reads => stats::summary(&self.agent).await,
            ["containerLogs", ns, pod, container] if reads => {
                let pod = self.pod(ns, pod, None)?;
                logs::answer(self, &pod, container, &query).await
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
                forward::answer(self, &pod, &query, request).await
            }
            ["portForward", ns, pod, uid] => {
                let pod = self.pod(ns, pod, Some(uid))?;
                forward::answer(self, &pod, &query, request).await
            }
            _ => Err(refuse(StatusCode::NOT_FOUND, "404 page not found")),
        }
    }

    fn list(&self) -> Response<Body> {
        let pods = self.pods.by_index("node", &self.agent.name);
        let items: Vec<&Pod> = pods.iter().map(|p| &**p).collect();
        let list = json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items});
        full("application/json", list.to_string())
    }

    /// A pod of this node.
    fn pod(&self, namespace: &str, name: &str, uid: Option<&str>) -> Result<Arc<Pod>, Refusal> {
        let pod = self.pods.get(&ObjectKey::new(namespace, name));
        let here = |p: &Arc<Pod>| {
            let node = p.spec.as_ref().and_then(|s| s.node_name.as_deref());
            node == Some(&self.agent.name)
                && uid.is_none_or(|uid| p.metadata.uid.as_deref() == Some(uid))
        };
        pod.filter(here).ok_or_else(|| {
            let why =
                format!("pod {name:?} does not exist in namespace {namespace:?} on this node");
            refuse(StatusCode::NOT_FOUND, why)
        })
    }
}
