//! The HTTP server at the far end of each connection of a program: the API, or a mock.

use super::{
    Instance,
    entry::API_HOST,
    mocks::{self, parse_host},
};
use crate::relay::{self, Answer, erase_body};
use futures::future::BoxFuture;
use http::Request;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use kube::Client;
use luthier_sim::interposition::Socket;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, BufReader};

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
    relay::serve(socket, move |request| peer.clone().answer(request)).await;
}

impl Peer {
    fn answer(self, request: Request<Incoming>) -> BoxFuture<'static, Answer> {
        let (parts, body) = request.into_parts();
        let body = erase_body(body).collect();
        Box::pin(async move {
            let request = Request::from_parts(parts, body.await?.to_bytes());
            let Some(api) = self.api else {
                // On a task of its own, so that a caller who stops waiting undoes nothing.
                let env = self.instance.env.clone();
                let call = mocks::call(self.instance, self.host, request);
                return env.spawn("mock", call).await?;
            };
            relay::forward(&self.instance.env, &api, request).await
        })
    }
}
