//! WebSocket upgrades, and tunnelling of other protocols through a WebSocket.

mod outgoing;
mod pieces;

use super::{Body, HandlerResult, bad_request};
use bytes::Bytes;
use futures::{SinkExt, StreamExt, stream::SplitSink};
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::Empty;
use hyper::{body::Incoming, upgrade::Upgraded};
use hyper_util::rt::TokioIo;
use luthier_env::Env;
use outgoing::Outgoing;
use pieces::MAX_PIECE_BYTES;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream, Join, WriteHalf};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        handshake::derive_accept_key,
        protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode},
    },
};

pub(super) type Socket =
    WebSocketStream<Join<DuplexStream, Outgoing<WriteHalf<TokioIo<Upgraded>>>>>;

/// Returns the subprotocols that the client offers, or `None` if it requests no WebSocket upgrade.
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

/// Accepts the upgrade to WebSocket, and spawns `work` on the upgraded connection.
pub(super) fn accept<F: Future<Output = ()> + Send>(
    env: &Env,
    request: Request<Incoming>,
    protocol: &str,
    work: impl FnOnce(Socket) -> F + Send + 'static,
) -> HandlerResult {
    let key = request.headers().get(header::SEC_WEBSOCKET_KEY);
    let key = key.ok_or_else(|| bad_request("Sec-WebSocket-Key is missing"))?;
    let mut response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(
            header::SEC_WEBSOCKET_ACCEPT,
            derive_accept_key(key.as_bytes()),
        );
    if !protocol.is_empty() {
        response = response.header(header::SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    let protocol = protocol.to_owned();
    let task = async move {
        match hyper::upgrade::on(request).await {
            Ok(upgraded) => serve(upgraded, &protocol, work).await,
            Err(e) => tracing::debug!("the WebSocket upgrade failed: {e}"),
        }
    };
    env.spawn("websocket", task).detach();
    response
        .body(empty())
        .map_err(|e| bad_request(e.to_string()))
}

/// Runs `work` on a socket that yields the client's messages in pieces.
async fn serve<F: Future<Output = ()>>(
    upgraded: Upgraded,
    protocol: &str,
    work: impl FnOnce(Socket) -> F,
) {
    let (read, write) = tokio::io::split(TokioIo::new(upgraded));
    let (near, far) = tokio::io::duplex(2 * MAX_PIECE_BYTES);
    let receive = async {
        if let Err(error) = pieces::copy(protocol, BufReader::new(read), far).await {
            tracing::debug!(%error, "the input of a WebSocket has ended");
        }
        // `work` still gets what was received, and then the end.
        std::future::pending::<()>().await;
    };

    let config = WebSocketConfig::default().read_buffer_size(MAX_PIECE_BYTES);
    let io = tokio::io::join(near, Outgoing::new(write));
    let socket = WebSocketStream::from_raw_socket(io, Role::Server, Some(config)).await;
    luthier_env::select! {
        () = work(socket) => {}
        () = receive => {}
    }
}

pub(super) fn empty() -> Body {
    use http_body_util::BodyExt;
    Body::new(Empty::<Bytes>::new().map_err(|never| match never {}))
}

/// Sends a normal close frame. Clients treat a close without this code as a broken connection.
pub(super) async fn finish(send: &mut SplitSink<Socket, Message>) {
    let normal = CloseFrame {
        code: CloseCode::Normal,
        reason: "".into(),
    };
    let _ = send.send(Message::Close(Some(normal))).await;
}

/// Tunnels another protocol through binary messages until either side closes.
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
