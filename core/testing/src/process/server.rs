//! The HTTP server at the far end of each connection of a program: the API, or a mock.

use super::{
    Instance,
    entry::API_HOST,
    mocks::{self, Answer, erase, erase_body, parse_host},
};
use crate::faults::BoxError;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
    service::TowerToHyperService,
};
use kube::{Client, client::Body};
use luthier_sim::interposition::Socket;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, BufReader};

/// The first byte of a TLS handshake (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;
const NO_UPGRADE: &str = "a program of `process_main` cannot use exec, attach or port-forward";

/// The destination of a connection.
#[derive(Clone)]
struct Peer {
    instance: Arc<Instance>,
    host: String,
    /// The instance's client, if the host is the API.
    api: Option<Client>,
}

/// Serves a new connection of `instance` to `host`. Returns false if there is no such host.
pub(super) fn accept(instance: &Arc<Instance>, api: &Client, host: &str, socket: Socket) -> bool {
    let host = parse_host(host).unwrap_or_else(|| host.to_owned());
    let is_api = host == API_HOST;
    if !is_api && !instance.supervisor.shared.state().mocks.contains_key(&host) {
        instance.note(&format!(
            "refused a connection to {host}, which has no `mock_host`"
        ));
        return false;
    }
    let peer = Peer {
        instance: instance.clone(),
        api: is_api.then(|| api.clone()),
        host,
    };
    instance.env.spawn("server", serve(peer, socket)).detach();
    true
}

async fn serve(peer: Peer, socket: Socket) {
    let mut socket = BufReader::new(socket);
    if matches!(socket.fill_buf().await, Ok([TLS_HANDSHAKE, ..])) {
        let text = format!("closed a connection to {}: a mock has no TLS", peer.host);
        return peer.instance.note(&text);
    }
    serve_http(peer, socket).await;
}

/// Not an `async fn`, of which the compiler cannot prove that it is `Send`.
fn serve_http(peer: Peer, socket: BufReader<Socket>) -> BoxFuture<'static, ()> {
    let service = tower::service_fn(move |request: Request<_>| peer.clone().answer(request));
    let service = TowerToHyperService::new(service);
    let server = auto::Builder::new(TokioExecutor::new());
    let connection = server.serve_connection(TokioIo::new(socket), service);
    // An error is a reset, which the program has caused or is meant to see.
    connection.into_owned().map(drop).boxed()
}

impl Peer {
    fn answer<B>(self, request: Request<B>) -> BoxFuture<'static, Answer>
    where
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let (mut parts, body) = request.into_parts();
        let body = erase_body(body).collect();
        Box::pin(async move {
            let body = body.await?.to_bytes();
            let Some(api) = self.api else {
                // On a task of its own, so that a caller who stops waiting undoes nothing.
                let env = self.instance.env.clone();
                let call = mocks::call(self.instance, self.host, Request::from_parts(parts, body));
                return env.spawn("mock", call).await?;
            };
            if parts.headers.contains_key(header::UPGRADE) {
                // kube reports only the status.
                self.instance.note(NO_UPGRADE);
                let response = Response::builder().status(StatusCode::NOT_IMPLEMENTED);
                return erase(response.body(Body::from(Bytes::from(NO_UPGRADE))));
            }
            // The faults read the responses.
            parts.headers.remove(header::ACCEPT_ENCODING);
            erase(api.send(Request::from_parts(parts, body.into())).await)
        })
    }
}
