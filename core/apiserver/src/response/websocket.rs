//! WebSocket (RFC 6455) for responses that only flow to the client: watches and logs.
//!
//! Source: `k8s.io/streaming/pkg/httpstream/wsstream/stream.go`.

use super::{ApiResponse, Body, header_items};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use futures::{SinkExt, Stream, StreamExt};
use http::{HeaderMap, HeaderValue, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use luthier_env::{Cancel, Env};
use luthier_object::status::{Result, Status};
use std::time::Duration;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        handshake::derive_accept_key,
        protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode},
    },
};

pub(crate) use tokio_tungstenite::tungstenite::Message;

/// Starts a subprotocol that carries a bearer token, for browsers, which cannot set a header.
const TOKEN_PREFIX: &str = "base64url.bearer.authorization.k8s.io.";
/// Messages from the client are discarded; a larger one ends the connection.
const MAX_MESSAGE_BYTES: usize = 64 << 10;
/// The time that a client has to take one message.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that a client has to answer the close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether the request asks for an upgrade to WebSocket.
pub(crate) fn is_requested(headers: &HeaderMap) -> bool {
    let has =
        |name, word: &str| header_items(headers, name).any(|item| item.eq_ignore_ascii_case(word));
    has(header::UPGRADE, "websocket") && has(header::CONNECTION, "upgrade")
}

/// Returns the subprotocols that the client offers, in its order of preference.
pub(crate) fn protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    header_items(headers, header::SEC_WEBSOCKET_PROTOCOL).filter(|p| !p.starts_with(TOKEN_PREFIX))
}

/// Returns the bearer token among the subprotocols, or the reason why it is malformed.
pub(crate) fn token(headers: &HeaderMap) -> std::result::Result<Option<String>, &'static str> {
    let offered = header_items(headers, header::SEC_WEBSOCKET_PROTOCOL);
    let mut tokens = offered.filter_map(|protocol| protocol.strip_prefix(TOKEN_PREFIX));
    let Some(encoded) = tokens.next().filter(|_| is_requested(headers)) else {
        return Ok(None);
    };
    if tokens.next().is_some() {
        return Err("several subprotocols carry a token");
    }
    let decoded = URL_SAFE_NO_PAD.decode(encoded).ok();
    let token = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
    match token.ok_or("the token in the subprotocol is not UTF-8 in base64url")? {
        token if token.is_empty() => Ok(None),
        // The response must name a subprotocol, and must not repeat the token.
        _ if protocols(headers).next().is_none() => Err("the token is the only subprotocol"),
        token => Ok(Some(token)),
    }
}

/// Removes tokens from the subprotocols, so that no node or application receives them.
pub(crate) fn remove_token(headers: &mut HeaderMap) {
    if !headers.contains_key(header::SEC_WEBSOCKET_PROTOCOL) {
        return;
    }
    let kept = protocols(headers).collect::<Vec<_>>().join(",");
    match HeaderValue::from_str(&kept) {
        Ok(value) if !kept.is_empty() => headers.insert(header::SEC_WEBSOCKET_PROTOCOL, value),
        _ => headers.remove(header::SEC_WEBSOCKET_PROTOCOL),
    };
}

/// A valid WebSocket handshake that has no response yet.
pub(crate) struct Handshake {
    upgrade: OnUpgrade,
    headers: Vec<(header::HeaderName, HeaderValue)>,
}

impl Handshake {
    /// Checks the request. `protocol` is the subprotocol to confirm.
    pub(crate) fn new(
        headers: &HeaderMap,
        upgrade: Option<OnUpgrade>,
        protocol: Option<&str>,
    ) -> Result<Self> {
        let invalid =
            |why: &str| Status::bad_request(format!("invalid WebSocket handshake: {why}"));
        let upgrade = upgrade.ok_or_else(|| invalid("the connection must be HTTP/1.1"))?;
        let key = headers.get(header::SEC_WEBSOCKET_KEY);
        let key = key.ok_or_else(|| invalid("Sec-WebSocket-Key is missing"))?;
        if !header_items(headers, header::SEC_WEBSOCKET_VERSION).any(|version| version == "13") {
            return Err(invalid("Sec-WebSocket-Version must be 13"));
        }
        let accept = derive_accept_key(key.as_bytes());
        let all = [
            (header::CONNECTION, Some("Upgrade")),
            (header::UPGRADE, Some("websocket")),
            (header::SEC_WEBSOCKET_ACCEPT, Some(&*accept)),
            (header::SEC_WEBSOCKET_PROTOCOL, protocol),
        ];
        let headers = all
            .into_iter()
            .filter_map(|(name, value)| Some((name, HeaderValue::from_str(value?).ok()?)))
            .collect();
        Ok(Self { upgrade, headers })
    }

    /// Returns the 101 response, and sends `messages` until they end, the client leaves, or
    /// `closing` is cancelled.
    pub(crate) fn send(
        self,
        env: &Env,
        closing: Cancel,
        messages: impl Stream<Item = Message> + Send + 'static,
    ) -> ApiResponse {
        let upgrade = self.upgrade;
        let timer = env.clone();
        let work = async move {
            let Ok(connection) = upgrade.await else {
                return; // the client left before the response
            };
            let config = WebSocketConfig::default()
                .read_buffer_size(4 << 10)
                .max_message_size(Some(MAX_MESSAGE_BYTES))
                .max_frame_size(Some(MAX_MESSAGE_BYTES));
            let io = TokioIo::new(connection);
            let socket = WebSocketStream::from_raw_socket(io, Role::Server, Some(config)).await;
            let (mut sink, mut received) = socket.split();
            let send_all = async {
                let mut messages = std::pin::pin!(messages);
                while let Some(message) = messages.next().await
                    && let Ok(Ok(())) = timer.timeout(SEND_TIMEOUT, sink.send(message)).await
                {
                }
            };
            // Reading replies to pings, and ends when the client has closed.
            let mut left =
                std::pin::pin!(async { while let Some(Ok(_)) = received.next().await {} });
            luthier_env::select! {
                () = &mut left => return,
                () = closing.cancelled() => {}
                () = send_all => {}
            }
            let close = async {
                let code = CloseCode::Normal;
                let reason = "".into();
                if sink
                    .send(Message::Close(Some(CloseFrame { code, reason })))
                    .await
                    .is_ok()
                {
                    left.await;
                }
            };
            let _ = timer.timeout(CLOSE_TIMEOUT, close).await;
        };
        env.spawn("apiserver/websocket", work).detach();
        let mut answer = ApiResponse::new(101, "", Body::full(""));
        answer.headers = self.headers;
        answer
    }
}
