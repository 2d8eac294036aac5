//! The HTTP server at the far end of each connection of a program: the API, or a mock.

use super::{
    Instance,
    entry::API_HOST,
    mocks::{self, Answer, erase_body, parse_host},
};
use crate::faults::BoxError;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{Request, StatusCode, header};
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
    service::TowerToHyperService,
};
use kube::Client;
use luthier_sim::interposition::Socket;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, BufReader, copy_bidirectional};

/// The first byte of a TLS handshake (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;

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
    let connection = server.serve_connection_with_upgrades(TokioIo::new(socket), service);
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
            // The faults read the responses.
            parts.headers.remove(header::ACCEPT_ENCODING);
            let near = parts.extensions.remove::<OnUpgrade>();
            let mut response = api.send(Request::from_parts(parts, body.into())).await?;
            if let Some(near) = near
                && response.status() == StatusCode::SWITCHING_PROTOCOLS
            {
                let relay = splice(near, hyper::upgrade::on(&mut response));
                self.instance.env.spawn("stream", relay).detach();
            }
            Ok(response.map(erase_body))
        })
    }
}

/// Joins the program's connection to the API's, for exec, attach and port-forward.
async fn splice(near: OnUpgrade, far: OnUpgrade) {
    if let Ok((near, far)) = futures::future::try_join(near, far).await {
        // After an error both ends are closed, which is how their users learn of it.
        drop(copy_bidirectional(&mut TokioIo::new(near), &mut TokioIo::new(far)).await);
    }
}
