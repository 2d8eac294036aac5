//! Passes the body of a request to a mounted service, and counts it on the way.
//!
//! Only a connection of hyper can create the type of body that a handler takes. So the bytes are
//! written to a pipe as an HTTP/1.1 response (RFC 9112), and hyper receives them again.

use crate::{
    http::{
        flow::{Account, Charge},
        receive::{self, Limits},
    },
    response::erase,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::HeaderMap;
use http_body::Body as _;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use luthier_env::Env;
use luthier_object::status::{Result, Status};
use luthier_outbound::Http1;
use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, WriteHalf},
    sync::{Mutex, OwnedSemaphorePermit},
};

const PIPE_BYTES: usize = 16 << 10;
/// The pipe, hyper's buffer, and a piece on each side of them.
const RELAY_BYTES: usize = 4 * PIPE_BYTES;

/// The part of a user's budgets that a body takes until its handler responds.
pub(super) struct Held {
    pub(super) received: Charge,
    pub(super) working: Vec<OwnedSemaphorePermit>,
}

/// The limits of a body that is passed on as it arrives.
pub(super) struct Relay {
    pub(super) env: Env,
    pub(super) account: Arc<Account>,
    pub(super) limits: Limits,
    pub(super) patience: Duration,
    /// Gone once the handler has responded. Until then it may be collecting the body.
    pub(super) held: Weak<Mutex<Held>>,
}

/// The reason why a body was not passed on in full.
enum Stop {
    Rejected(Status),
    /// The handler has dropped its side.
    Unwanted,
}

impl From<Status> for Stop {
    fn from(status: Status) -> Self {
        Self::Rejected(status)
    }
}

impl From<io::Error> for Stop {
    fn from(_: io::Error) -> Self {
        Self::Unwanted
    }
}

impl Relay {
    /// Returns the handler's body, and the work that fills it. If the work fails or is dropped,
    /// that body ends with an error.
    pub(super) async fn start(
        self,
        mut body: Incoming,
    ) -> Result<(Incoming, BoxFuture<'static, Result<()>>)> {
        let length = body.size_hint().exact();
        let length = length.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        let mut buffers = self.account.receive();
        let declared = length.unwrap_or(0);
        if let Err(status) = self.limits.admit(Some(&mut buffers), RELAY_BYTES, declared) {
            receive::abandon(&self.env, erase(body));
            return Err(status);
        }

        let (relayed, pipe) = open(&self.env, length).await?;
        let work = async move {
            let _buffers = buffers;
            let (mut reader, mut writer) = tokio::io::split(pipe);
            let mut unread = Vec::new();
            let copied = luthier_env::select! {
                copied = self.copy(&mut body, length, &mut writer) => copied,
                _ = reader.read_to_end(&mut unread) => Err(Stop::Unwanted),
            };
            let Err(stop) = copied else { return Ok(()) };

            receive::abandon(&self.env, erase(body));
            match stop {
                Stop::Rejected(status) => Err(status),
                Stop::Unwanted => Ok(()),
            }
        };
        Ok((relayed, Box::pin(work)))
    }

    async fn copy(
        &self,
        body: &mut Incoming,
        length: Option<usize>,
        pipe: &mut WriteHalf<DuplexStream>,
    ) -> std::result::Result<(), Stop> {
        let mut size = 0_usize;
        let mut trailers = HeaderMap::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Status::bad_request(error.to_string()))?;
            let data = frame.into_data().unwrap_or_else(|frame| {
                trailers = frame.into_trailers().unwrap_or_default();
                Bytes::new()
            });
            if data.is_empty() {
                continue;
            }

            size = size.saturating_add(data.len());
            if let Some(held) = self.held.upgrade() {
                let mut held = held.lock().await;
                let expected = length.unwrap_or(size);
                self.limits
                    .admit(Some(&mut held.received), data.len(), expected)?;
            }
            if length == Some(size) {
                self.reserve(size).await?;
            }

            if length.is_some() {
                pipe.write_all(&data).await?;
            } else {
                let line = format!("{:x}\r\n", data.len());
                pipe.write_all(line.as_bytes()).await?;
                pipe.write_all(&data).await?;
                pipe.write_all(b"\r\n").await?;
            }
        }

        if length.is_none() {
            self.reserve(size).await?;
            pipe.write_all(&last_chunk(&trailers)).await?;
        }
        Ok(())
    }

    /// Holds back the end of a body until its handler may work on all of it.
    async fn reserve(&self, bytes: usize) -> Result<()> {
        if self.held.strong_count() == 0 {
            return Ok(());
        }
        let working = self
            .account
            .reserve_for_mount(&self.env, bytes, self.patience)
            .await;
        if let Some(held) = self.held.upgrade() {
            let working = working?;
            held.lock().await.working = working;
        }
        Ok(())
    }
}

/// Converts a complete body.
pub(super) async fn replay(env: &Env, bytes: Bytes) -> Result<Incoming> {
    let (body, mut pipe) = open(env, Some(bytes.len())).await?;
    // This fails only if the handler drops the body.
    let write = async move { pipe.write_all(&bytes).await };
    env.spawn("apiserver/mounted body", write).detach();
    Ok(body)
}

/// Returns a body and the pipe that feeds it, in chunked encoding unless it has a `length`.
async fn open(env: &Env, length: Option<usize>) -> Result<(Incoming, DuplexStream)> {
    let (near, mut far) = tokio::io::duplex(PIPE_BYTES);
    let head = match length {
        Some(bytes) => format!("HTTP/1.1 200 OK\r\ncontent-length: {bytes}\r\n\r\n"),
        None => "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n".to_owned(),
    };
    far.write_all(head.as_bytes())
        .await
        .map_err(Status::internal)?;

    let client = Http1::new(env).with_max_buffer_bytes(PIPE_BYTES);
    let request = http::Request::new(Full::<Bytes>::default());
    let response = client.send(near, request).await.map_err(Status::internal)?;
    Ok((response.into_body(), far))
}

fn last_chunk(trailers: &HeaderMap) -> Vec<u8> {
    let mut chunk = b"0\r\n".to_vec();
    for (name, value) in trailers {
        chunk.extend_from_slice(format!("{name}: ").as_bytes());
        chunk.extend_from_slice(value.as_bytes());
        chunk.extend_from_slice(b"\r\n");
    }
    chunk.extend_from_slice(b"\r\n");
    chunk
}
