//! An HTTP server that passes the requests of another process to a client of the cluster.

use crate::{faults::BoxError, plain_json};
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, combinators::UnsyncBoxBody};
use hyper::{body::Incoming, upgrade::OnUpgrade};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
    service::TowerToHyperService,
};
use kube::Client;
use luthier_env::{Cancel, Env};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, copy, sink, split};

pub(crate) type AnyBody = UnsyncBoxBody<Bytes, BoxError>;
pub(crate) type Answer = Result<Response<AnyBody>, BoxError>;

/// Serves one connection. An error of `answer` resets the connection or stream.
///
/// Not an `async fn`, of which the compiler cannot prove that it is `Send`.
pub(crate) fn serve(
    connection: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    answer: impl Fn(Request<Incoming>) -> BoxFuture<'static, Answer> + Clone + Send + 'static,
) -> BoxFuture<'static, ()> {
    let service = TowerToHyperService::new(tower::service_fn(answer));
    let server = auto::Builder::new(TokioExecutor::new());
    let connection = server.serve_connection_with_upgrades(TokioIo::new(connection), service);
    // An error is a reset, which the peer has caused or is meant to see.
    connection.into_owned().map(drop).boxed()
}

/// Sends a request with `api`. After an upgrade, a task of `env` carries the stream.
pub(crate) async fn forward(env: &Env, api: &Client, request: Request<Bytes>) -> Answer {
    let (mut parts, body) = request.into_parts();
    let body = plain_json::convert(&mut parts, body);
    let near = parts.extensions.remove::<OnUpgrade>();

    let mut response = api.send(Request::from_parts(parts, body.into())).await?;
    if let Some(near) = near
        && response.status() == StatusCode::SWITCHING_PROTOCOLS
    {
        let relay = splice(near, hyper::upgrade::on(&mut response));
        env.spawn("stream", relay).detach();
    }
    Ok(response.map(erase_body))
}

/// Joins the peer's connection to the API's, for exec, attach and port-forward.
async fn splice(near: OnUpgrade, far: OnUpgrade) {
    if let Ok((near, far)) = futures::future::try_join(near, far).await {
        join(TokioIo::new(near), TokioIo::new(far)).await;
    }
}

/// Copies in both directions until both have ended. A side that has left takes no more output, but
/// what it has sent still arrives.
pub(crate) async fn join(one: impl AsyncRead + AsyncWrite, other: impl AsyncRead + AsyncWrite) {
    let (mut from_one, mut to_one) = split(one);
    let (mut from_other, mut to_other) = split(other);
    let forth = Cancel::new();
    let back = Cancel::new();
    futures::future::join(
        carry(&mut from_one, &mut to_other, &forth, &back),
        carry(&mut from_other, &mut to_one, &back, &forth),
    )
    .await;
}

/// Copies one direction, and then cancels `ended`.
async fn carry(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    ended: &Cancel,
    opposite_ended: &Cancel,
) {
    let has_failed = copy(from, to).await.is_err();
    drop(to.shutdown().await);
    ended.cancel();

    // A peer whose writes block may never read its input.
    if has_failed {
        let mut nowhere = sink();
        luthier_env::select! {
            () = opposite_ended.cancelled() => {}
            _ = copy(from, &mut nowhere) => {}
        }
    }
}

pub(crate) fn erase_body<B>(body: B) -> AnyBody
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    body.map_err(Into::into).boxed_unsync()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, duplex};

    #[tokio::test(start_paused = true)]
    async fn backend_that_writes_to_a_departed_client_gets_all_input() {
        let (mut client, near) = duplex(100);
        let (far, mut backend) = duplex(10);
        client.write_all(&[7; 100]).await.unwrap();
        drop(client);

        let mut input = Vec::new();
        let write_then_read = async {
            backend.write_all(&[0; 100]).await.unwrap();
            backend.read_to_end(&mut input).await.unwrap();
        };
        futures::join!(join(near, far), write_then_read);
        assert_eq!(input, [7; 100]);
    }
}
