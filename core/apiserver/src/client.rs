//! The in-process transport: a `kube::Client` that calls the server without a socket.

use crate::{
    Identity,
    http::{Body, handle},
    server::Server,
};
use bytes::Bytes;
use futures::StreamExt;
use http::{Request, Response, header};
use http_body_util::BodyStream;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::{convert::Infallible, sync::Arc};

/// The capacity of an in-memory pipe in each direction.
const PIPE_BYTES: usize = 64 << 10;

/// Returns a `kube::Client` that calls the server directly. It is always ready. Dropping the future
/// of a write does not cancel the write. `guard` is dropped with the last clone of the client.
pub(crate) fn client(
    server: Arc<Server>,
    identity: Identity,
    guard: impl Send + 'static,
) -> kube::Client {
    client_with(server, Some(identity), None, guard)
}

/// Returns a client like [`client`]. Without `identity`, its requests are authenticated.
pub(crate) fn client_with(
    server: Arc<Server>,
    identity: Option<Identity>,
    certificate: Option<Bytes>,
    guard: impl Send + 'static,
) -> kube::Client {
    let service = tower::service_fn(move |request: Request<kube::client::Body>| {
        let _guard = &guard;
        let (server, identity) = (server.clone(), identity.clone());
        let certificate = certificate.clone();
        async move {
            if request.headers().contains_key(header::UPGRADE) {
                return upgraded(server, identity, certificate, request).await;
            }
            let closing = server.closing.clone();
            Ok(handle(server, request, identity, certificate, closing).await)
        }
    });
    kube::Client::new(service, "default")
}

/// Sends a request that may upgrade its connection, over HTTP on an in-memory pipe.
async fn upgraded(
    server: Arc<Server>,
    identity: Option<Identity>,
    certificate: Option<Bytes>,
    request: Request<kube::client::Body>,
) -> Result<Response<Body>, hyper::Error> {
    let (near, far) = tokio::io::duplex(PIPE_BYTES);
    let env = server.env.clone();
    let work = async move {
        let service = service_fn(move |request| {
            let (server, identity) = (server.clone(), identity.clone());
            let (certificate, closing) = (certificate.clone(), server.closing.clone());
            async move {
                let answer = handle(server, request, identity, certificate, closing).await;
                Ok::<_, Infallible>(answer)
            }
        });
        let connection = hyper::server::conn::http1::Builder::new();
        let _ = connection
            .serve_connection(TokioIo::new(far), service)
            .with_upgrades()
            .await;
    };
    env.spawn("apiserver/pipe", work).detach();
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(near)).await?;
    let work = async move {
        let _ = connection.with_upgrades().await;
    };
    env.spawn("apiserver/pipe client", work).detach();
    let answer = sender.send_request(request).await?;
    Ok(answer.map(|body| {
        let frames = BodyStream::new(body)
            .filter_map(|f| std::future::ready(f.ok().and_then(|f| f.into_data().ok())));
        Body::stream(frames)
    }))
}
