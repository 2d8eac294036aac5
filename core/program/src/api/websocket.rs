//! A run's stream over a WebSocket (RFC 6455).
//!
//! Messages carry the bytes. A WebSocket cannot close one direction, so an empty message ends the
//! caller's input. The close code is 1000 only if the output is complete.

use crate::{
    api_error::ApiError,
    reply::{self, Reply},
};
use futures::{SinkExt, StreamExt};
use http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE},
};
use luthier_env::{Env, error_chain, lock};
use luthier_orchestrator::fleet::Stream;
use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::io::AsyncWriteExt;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Error, Message,
        handshake::derive_accept_key,
        protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode},
    },
};
use tokio_util::io::ReaderStream;

const MAX_MESSAGE_BYTES: usize = 1 << 20;
const BUFFER_BYTES: usize = 16 << 10;
/// The room for a reason in a close frame.
const MAX_REASON_BYTES: usize = 123;
/// A ping keeps proxies from closing an idle stream, and lets TCP notice a peer that has vanished.
const PING_INTERVAL: Duration = Duration::from_secs(20);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

/// A request for a WebSocket.
pub(super) struct Handshake {
    accept_key: HeaderValue,
}

/// A stream that waits for the response to be sent.
pub(super) struct Pending(Stream);

/// The form in which a response carries a [`Pending`], since its extensions must be `Clone`.
#[derive(Clone)]
struct Carried(Arc<Mutex<Option<Pending>>>);

impl Handshake {
    pub(super) fn read(headers: &HeaderMap) -> Result<Self, ApiError> {
        let has = |name, value: &str| {
            let found = headers.get(name);
            found.is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(value.as_bytes()))
        };
        let key = headers.get(SEC_WEBSOCKET_KEY);
        let key = key.filter(|_| has(UPGRADE, "websocket") && has(SEC_WEBSOCKET_VERSION, "13"));
        let key =
            key.ok_or_else(|| ApiError::new(426, "this route needs a WebSocket of version 13"))?;

        let accept_key = HeaderValue::try_from(derive_accept_key(key.as_bytes()));
        Ok(Self {
            accept_key: accept_key.expect("Base64 should be a header"),
        })
    }

    pub(super) fn accept(self, stream: Stream) -> Reply {
        let mut reply = reply::empty(StatusCode::SWITCHING_PROTOCOLS);
        let headers = reply.headers_mut();
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
        headers.insert(SEC_WEBSOCKET_ACCEPT, self.accept_key);

        let carried = Carried(Arc::new(Mutex::new(Some(Pending(stream)))));
        reply.extensions_mut().insert(carried);
        reply
    }
}

impl Pending {
    pub(super) fn take_from(reply: &mut Reply) -> Option<Self> {
        let Carried(pending) = reply.extensions_mut().remove()?;
        lock(&pending).take()
    }

    /// Passes bytes until the output ends or the caller leaves. `read` has arrived after the request.
    pub(super) async fn bridge(self, env: &Env, socket: Stream, read: Vec<u8>) -> io::Result<()> {
        let config = WebSocketConfig::default()
            .read_buffer_size(BUFFER_BYTES)
            .write_buffer_size(0)
            .max_message_size(Some(MAX_MESSAGE_BYTES))
            .max_frame_size(Some(MAX_MESSAGE_BYTES));
        let socket = WebSocketStream::from_partially_read(socket, read, Role::Server, Some(config));
        let (mut outgoing, mut incoming) = socket.await.split();
        let (output, mut input) = tokio::io::split(self.0);

        let forward_input = async {
            while let Some(message) = incoming.next().await {
                // A run need not read its input, and the output reports a broken stream.
                let _ = match message {
                    Ok(data @ (Message::Binary(_) | Message::Text(_))) if data.is_empty() => {
                        input.shutdown().await
                    }
                    Ok(data @ (Message::Binary(_) | Message::Text(_))) => {
                        input.write_all(&data.into_data()).await
                    }
                    Ok(_) => continue,
                    Err(cause) => return Some(closing(code_of(&cause), &cause)),
                };
            }
            None
        };
        let forward_output = async {
            let mut chunks = ReaderStream::with_capacity(output, BUFFER_BYTES);
            loop {
                let message = match env.timeout(PING_INTERVAL, chunks.next()).await {
                    Ok(Some(Ok(bytes))) => Message::Binary(bytes),
                    Ok(Some(Err(cause))) => return Some(closing(CloseCode::Error, &cause)),
                    Ok(None) => {
                        return Some(CloseFrame {
                            code: CloseCode::Normal,
                            reason: "".into(),
                        });
                    }
                    Err(_) => Message::Ping(Default::default()),
                };
                outgoing.send(message).await.ok()?;
            }
        };
        let close = luthier_env::select! {
            close = forward_input => close,
            close = forward_output => close,
        };
        drop(input);

        // Closing a socket with unread input could discard the last output.
        let farewell = async {
            outgoing.send(Message::Close(close)).await?;
            let mut socket = incoming
                .reunite(outgoing)
                .expect("the halves should be one socket's");
            // After a malformed frame there are no further messages, but only bytes.
            while let Some(Ok(_)) = socket.next().await {}
            let socket = socket.get_mut();
            socket.shutdown().await?;
            tokio::io::copy(socket, &mut tokio::io::sink()).await?;
            Ok::<(), Error>(())
        };
        let _ = env.timeout(CLOSE_TIMEOUT, farewell).await; // the caller may have left
        Ok(())
    }
}

fn code_of(error: &Error) -> CloseCode {
    match error {
        Error::Capacity(_) => CloseCode::Size,
        Error::Utf8(_) => CloseCode::Invalid,
        _ => CloseCode::Protocol,
    }
}

fn closing(code: CloseCode, cause: &(dyn std::error::Error + 'static)) -> CloseFrame {
    let mut reason = error_chain(cause);
    reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
    CloseFrame {
        code,
        reason: reason.into(),
    }
}
