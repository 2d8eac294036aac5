use super::{Answer, Body, bad};
use bytes::Bytes;
use futures::{SinkExt, StreamExt, stream::SplitSink};
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::Empty;
use hyper::{body::Incoming, upgrade::Upgraded};
use hyper_util::rt::TokioIo;
use luthier_env::Env;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        handshake::derive_accept_key,
        protocol::{CloseFrame, Role, frame::coding::CloseCode},
    },
};

pub(super) type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// The subprotocols that a client offers, if it asks for a WebSocket at all.
pub(super) fn offered(headers: &HeaderMap) -> Option<Vec<String>> {
    let upgrade = headers.get(header::UPGRADE)?.to_str().ok()?;
    if !upgrade.eq_ignore_ascii_case("websocket") {
        return None;
    }
    let lists = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL);
    let names = lists.iter().filter_map(|v| v.to_str().ok());
    let names = names.flat_map(|list| list.split(','));
    Some(names.map(|n| n.trim().to_owned()).collect())
}

/// Answers that the connection becomes a WebSocket, and runs `work` on it.
pub(super) fn accept<F: Future<Output = ()> + Send>(
    env: &Env,
    request: Request<Incoming>,
    protocol: &str,
    work: impl FnOnce(Socket) -> F + Send + 'static,
) -> Answer {
    let key = request.headers().get(header::SEC_WEBSOCKET_KEY);
    let key = key.ok_or_else(|| bad("Sec-WebSocket-Key is missing"))?;
    let mut answer = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(
            header::SEC_WEBSOCKET_ACCEPT,
            derive_accept_key(key.as_bytes()),
        );
    if !protocol.is_empty() {
        answer = answer.header(header::SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    let task = async move {
        match hyper::upgrade::on(request).await {
            Ok(upgraded) => {
                let io = TokioIo::new(upgraded);
                work(WebSocketStream::from_raw_socket(io, Role::Server, None).await).await;
            }
            Err(e) => tracing::debug!("no WebSocket after all: {e}"),
        }
    };
    env.spawn("websocket", task).detach();
    answer.body(empty()).map_err(|e| bad(e.to_string()))
}

pub(super) fn empty() -> Body {
    use http_body_util::BodyExt;
    Body::new(Empty::<Bytes>::new().map_err(|never| match never {}))
}

/// Says that all is said. Clients take an end without this code for a broken connection.
pub(super) async fn finish(send: &mut SplitSink<Socket, Message>) {
    let normal = CloseFrame {
        code: CloseCode::Normal,
        reason: "".into(),
    };
    let _ = send.send(Message::Close(Some(normal))).await;
}

/// Carries the bytes of another protocol in binary messages until either side ends.
pub(super) async fn tunnel(socket: Socket, inner: DuplexStream) {
    let (mut send, mut receive) = socket.split();
    let (mut read, mut write) = tokio::io::split(inner);
    let up = async {
        while let Some(Ok(message)) = receive.next().await {
            match message {
                Message::Binary(data) if write.write_all(&data).await.is_err() => break,
                Message::Close(_) => break,
                _ => {}
            }
        }
        let _ = write.shutdown().await;
    };
    let down = async {
        let mut buffer = vec![0; 32 << 10];
        while let Ok(n @ 1..) = read.read(&mut buffer).await {
            let data = Bytes::copy_from_slice(&buffer[..n]);
            if send.send(Message::Binary(data)).await.is_err() {
                return;
            }
        }
        finish(&mut send).await;
    };
    futures::join!(up, down);
}
