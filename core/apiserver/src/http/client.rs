//! The in-process transport: a `kube::Client` that calls the server without a socket.

use super::{ClientAddress, Router, handle::Peer};
use crate::{
    dial::{exchange, timeouts::PROXY_RESPONSE_TIMEOUT},
    request::Identity,
    response::Body,
};
use bytes::Bytes;
use futures::FutureExt;
use http::{Request, Response, header};
use http_body_util::Full;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::{convert::Infallible, sync::Arc};
use tower::BoxError;

/// The capacity of an in-memory pipe in each direction.
const PIPE_BYTES: usize = 64 << 10;

/// Returns a `kube::Client` that calls the server directly. It is always ready. Dropping the future
/// of a write does not cancel the write. `guard` is dropped with the last clone of the client.
pub(crate) fn client(
    router: Arc<Router>,
    identity: Identity,
    guard: impl Send + 'static,
) -> kube::Client {
    client_with(router, Some(identity), None, guard)
}

/// Returns a client like [`client`]. Without `identity`, its requests are authenticated.
pub(crate) fn client_with(
    router: Arc<Router>,
    identity: Option<Identity>,
    certificate: Option<Bytes>,
    guard: impl Send + 'static,
) -> kube::Client {
    let (guard, closing): (Box<dyn Send>, _) = (Box::new(guard), router.cx.closing.clone());
    connect(
        Arc::new(Peer {
            router,
            identity,
            certificate,
            holder: Default::default(),
            address: None,
            closing,
        }),
        guard,
    )
}

fn connect(peer: Arc<Peer>, guard: Box<dyn Send>) -> kube::Client {
    let service = tower::service_fn(move |request: Request<kube::client::Body>| {
        let _guard = &guard;
        if request.headers().contains_key(header::UPGRADE) {
            upgraded(peer.clone(), request).boxed().left_future()
        } else {
            peer.clone()
                .handle(request)
                .map(|(response, _)| Ok(response))
                .right_future()
        }
    });
    kube::Client::new(service, "default")
}

/// Sends a request that may upgrade its connection, over HTTP on an in-memory pipe.
async fn upgraded(
    peer: Arc<Peer>,
    request: Request<kube::client::Body>,
) -> Result<Response<Body>, BoxError> {
    let (near, far) = tokio::io::duplex(PIPE_BYTES);
    let env = peer.router.cx.env.clone();
    let address = request.extensions().get::<ClientAddress>().copied();
    let service = service_fn(move |mut request: Request<hyper::body::Incoming>| {
        if let Some(address) = address {
            request.extensions_mut().insert(address);
        }
        peer.clone()
            .handle(request)
            .map(|(response, _)| Ok::<_, Infallible>(response))
    });
    let connection =
        hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(far), service);
    env.spawn("apiserver/pipe", connection.with_upgrades())
        .detach();
    let (head, body) = request.into_parts();
    let request = Request::from_parts(head, Full::new(body.collect_bytes().await?));
    let response = exchange::send(&env, Box::new(near), request, PROXY_RESPONSE_TIMEOUT).await?;
    Ok(response.map(|body| Body::stream(exchange::chunks(body))))
}
