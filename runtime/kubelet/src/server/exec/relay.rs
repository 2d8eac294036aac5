//! Copies between a session of exec or attach and its client, whatever the protocol.

use super::{Kind, StreamOptions, abandoned};
use crate::server::{HEARTBEAT_PERIOD, spdy, websocket};
use bytes::Bytes;
use futures::{
    SinkExt, StreamExt,
    stream::{SplitSink, SplitStream},
};
use luthier_env::{Cancel, Env};
use luthier_runtime::{Input, Output, Outputs};
use luthier_streams::{Channel, Message, Outcome, Subprotocol, TerminalSize, spdy::StreamId};
use std::{collections::BTreeMap, io, time::Duration};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_tungstenite::tungstenite::Message as Frame;

/// The time for which a client still gets output after its input has ended, so that it sees a
/// prompt response to its last line.
const DETACH_DELAY: Duration = Duration::from_millis(250);

/// The output between two unsolicited pongs. client-go gives up after 61 s without a pong, and the
/// reply to its ping queues behind megabytes of output that a slow reader takes longer for.
const PONG_INTERVAL_BYTES: usize = 32 << 10;

/// Passes on a client's message. Cancels `detached` if the message ends the session.
pub(super) async fn handle_input(
    env: &Env,
    input: &Input,
    options: StreamOptions,
    message: Message,
    detached: &Cancel,
) {
    match message {
        Message::Data(Channel::Stdin, data) if !data.is_empty() => {
            input.send(data).await;
        }
        Message::Data(Channel::Resize, text) => {
            if let Some(size) = TerminalSize::from_json(&text) {
                input.resize(size.width, size.height).await;
            }
        }
        Message::Close(Channel::Stdin) => {
            input.close().await;
            if options.stdin && options.kind == Kind::AttachUntilEndOfInput {
                input.flush().await;
                env.sleep(DETACH_DELAY).await;
                detached.cancel();
            }
        }
        _ => {}
    }
}

/// Copies the process's output to the client until it exits or the client is detached.
///
/// # Errors
/// The connection to the client is broken. The error is returned only after
/// [`abandoned::delivery_timeout`] or the process's exit, so that the caller can meanwhile pass on
/// the input that it has received.
pub(super) async fn copy_output(
    env: &Env,
    output: &mut Outputs,
    options: StreamOptions,
    client: &mut impl Client,
    detached: &Cancel,
) -> io::Result<Outcome> {
    let written = write_output(env, output, options, client, detached).await;
    if written.is_err() {
        let discarded = abandoned::discard_output(env, output, options.kind);
        let timeout = abandoned::delivery_timeout(options.kind);
        let _ = env.timeout(timeout, discarded).await;
    }
    written
}

async fn write_output(
    env: &Env,
    output: &mut Outputs,
    options: StreamOptions,
    client: &mut impl Client,
    detached: &Cancel,
) -> io::Result<Outcome> {
    loop {
        let next = luthier_env::select! {
            () = detached.cancelled() => return Ok(Outcome::Exited(0)),
            next = env.timeout(HEARTBEAT_PERIOD, output.next()) => next,
        };
        let Ok(next) = next else {
            client.heartbeat().await?;
            continue;
        };

        match next {
            Some(Output::Stdout(data)) if options.stdout && !data.is_empty() => {
                client.write(Channel::Stdout, data).await?;
            }
            Some(Output::Stderr(data)) if options.stderr && !data.is_empty() => {
                client.write(Channel::Stderr, data).await?;
            }
            // For attach, kubectl takes any exit code but 0 for a failure to attach.
            Some(Output::End(Ok(_))) if options.kind != Kind::Exec => {
                return Ok(Outcome::Exited(0));
            }
            Some(Output::End(Ok(code))) => return Ok(Outcome::Exited(code)),
            Some(Output::End(Err(e))) => return Ok(Outcome::Failed(e.to_string())),
            Some(_) => {}
            None => {
                let why = "the connection to the container was lost";
                return Ok(Outcome::Failed(why.to_owned()));
            }
        }
    }
}

/// The sending side of a connection to the client.
pub(super) trait Client {
    /// Writes data to a channel.
    fn write(
        &mut self,
        channel: Channel,
        data: Bytes,
    ) -> impl Future<Output = io::Result<()>> + Send;

    /// Writes a frame that has no content and needs no reply.
    fn heartbeat(&mut self) -> impl Future<Output = io::Result<()>> + Send;

    /// Ends all channels.
    fn finish(&mut self) -> impl Future<Output = io::Result<()>> + Send;
}

pub(super) struct WebSocketClient {
    sink: SplitSink<websocket::Socket, Frame>,
    protocol: Subprotocol,
    bytes_since_pong: usize,
    write_failed: Cancel,
}

impl WebSocketClient {
    /// Splits a socket. Its receiving side goes on after a write has failed.
    pub(super) fn split(
        mut socket: websocket::Socket,
        protocol: Subprotocol,
    ) -> (Self, SplitStream<websocket::Socket>) {
        let write_failed = socket.get_mut().writer_mut().divert_errors();
        let (sink, frames) = socket.split();
        let client = Self {
            sink,
            protocol,
            bytes_since_pong: 0,
            write_failed,
        };
        (client, frames)
    }

    async fn send(&mut self, frame: Frame) -> io::Result<()> {
        self.sink.send(frame).await.map_err(io::Error::other)?;
        if self.write_failed.is_cancelled() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        Ok(())
    }
}

impl Client for WebSocketClient {
    async fn write(&mut self, channel: Channel, data: Bytes) -> io::Result<()> {
        if self.bytes_since_pong >= PONG_INTERVAL_BYTES {
            self.heartbeat().await?;
        }

        let payload = self.protocol.encode(channel, data);
        self.bytes_since_pong += payload.len();
        let frame = if self.protocol.is_text() {
            Frame::text(String::from_utf8_lossy(&payload).into_owned())
        } else {
            Frame::Binary(payload)
        };
        self.send(frame).await
    }

    /// Sends an unsolicited pong (RFC 6455, section 5.5.3).
    async fn heartbeat(&mut self) -> io::Result<()> {
        self.bytes_since_pong = 0;
        self.send(Frame::Pong(Bytes::new())).await
    }

    async fn finish(&mut self) -> io::Result<()> {
        websocket::finish(&mut self.sink).await;
        Ok(())
    }
}

/// A SPDY connection, and the stream of each channel that the client has opened.
pub(super) struct SpdyClient<'a, S>(
    pub(super) &'a spdy::Writer<S>,
    pub(super) &'a BTreeMap<Channel, StreamId>,
);

impl<S: AsyncRead + AsyncWrite + Send> Client for SpdyClient<'_, S> {
    async fn write(&mut self, channel: Channel, data: Bytes) -> io::Result<()> {
        match self.1.get(&channel) {
            Some(id) => self.0.send(*id, &data).await,
            None => Ok(()),
        }
    }

    async fn heartbeat(&mut self) -> io::Result<()> {
        match self.1.get(&Channel::Error) {
            Some(id) => self.0.keep_alive(*id).await,
            None => Ok(()),
        }
    }

    async fn finish(&mut self) -> io::Result<()> {
        for id in self.1.values() {
            self.0.finish(*id).await?;
        }
        Ok(())
    }
}
