//! SPDY over an upgraded HTTP connection.

use super::{HandlerResult, bad_request, websocket::empty};
use http::{HeaderMap, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use luthier_env::{Env, lock};
use luthier_streams::{
    PROTOCOL_HEADER,
    spdy::{Connection, Event, Headers, Role, StreamId},
};
use std::{
    io,
    sync::{Arc, Mutex, MutexGuard},
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};

/// Returns the stream protocols that the client offers, or `None` if it requests no SPDY upgrade.
pub(super) fn offered(headers: &HeaderMap) -> Option<Vec<String>> {
    let upgrade = headers.get(header::UPGRADE)?.to_str().ok()?;
    if !upgrade.eq_ignore_ascii_case("SPDY/3.1") {
        return None;
    }
    let names = headers.get_all(PROTOCOL_HEADER);
    let names = names.iter().filter_map(|v| v.to_str().ok());
    let names = names.flat_map(|list| list.split(','));
    Some(names.map(|n| n.trim().to_owned()).collect())
}

/// Accepts the upgrade to SPDY, and spawns `work` on the upgraded connection.
pub(super) fn accept<F: Future<Output = ()> + Send>(
    env: &Env,
    request: Request<Incoming>,
    protocol: &str,
    work: impl FnOnce(TokioIo<hyper::upgrade::Upgraded>) -> F + Send + 'static,
) -> HandlerResult {
    let response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "SPDY/3.1")
        .header(PROTOCOL_HEADER, protocol);
    let task = async move {
        match hyper::upgrade::on(request).await {
            Ok(upgraded) => work(TokioIo::new(upgraded)).await,
            Err(e) => tracing::debug!("the SPDY upgrade failed: {e}"),
        }
    };
    env.spawn("spdy", task).detach();
    response
        .body(empty())
        .map_err(|e| bad_request(e.to_string()))
}

/// The read half of a SPDY connection.
pub(super) struct Events<S> {
    read: ReadHalf<S>,
    buffer: Vec<u8>,
    waiting: std::collections::VecDeque<Event>,
    pub(super) writer: Writer<S>,
}

/// The write half of a SPDY connection. Clones share it.
pub(super) struct Writer<S> {
    connection: Arc<Mutex<Connection>>,
    write: Arc<tokio::sync::Mutex<WriteHalf<S>>>,
}

impl<S> Clone for Writer<S> {
    fn clone(&self) -> Self {
        Self {
            connection: self.connection.clone(),
            write: self.write.clone(),
        }
    }
}

pub(super) fn split<S: AsyncRead + AsyncWrite>(stream: S) -> Events<S> {
    let (read, write) = tokio::io::split(stream);
    Events {
        read,
        buffer: vec![0; 32 << 10],
        waiting: Default::default(),
        writer: Writer {
            connection: Arc::new(Mutex::new(Connection::new(Role::Server))),
            write: Arc::new(tokio::sync::Mutex::new(write)),
        },
    }
}

impl<S: AsyncRead + AsyncWrite> Events<S> {
    /// Returns the next event from the peer, or `None` once the connection is closed.
    pub(super) async fn next(&mut self) -> Option<Event> {
        loop {
            if let Some(event) = self.waiting.pop_front() {
                return Some(event);
            }
            self.receive().await?;
        }
    }

    /// Reads from the socket once. Returns `None` if the connection is closed.
    async fn receive(&mut self) -> Option<()> {
        let n = self.read.read(&mut self.buffer).await.ok()?;
        if n == 0 {
            return None;
        }
        let events = self.writer.lock().receive(&self.buffer[..n]);
        self.waiting.extend(events.ok()?);

        // Ping replies and window updates. The data of a peer that has left still counts.
        let _ = self.writer.flush().await;
        Some(())
    }

    /// Discards all further events, and yields an item whenever the peer has sent something.
    pub(super) fn into_activity(self) -> impl futures::Stream<Item = ()> {
        futures::stream::unfold(self, |mut events| async move {
            events.waiting.clear();
            events.receive().await?;
            Some(((), events))
        })
    }
}

impl<S: AsyncRead + AsyncWrite> Writer<S> {
    fn lock(&self) -> MutexGuard<'_, Connection> {
        lock(&self.connection)
    }

    /// Writes the pending output. The task that holds the socket's lock takes all of it, which
    /// preserves the order.
    async fn flush(&self) -> io::Result<()> {
        let mut write = self.write.lock().await;
        let bytes = self.lock().take_output();
        write.write_all(&bytes).await?;
        write.flush().await
    }

    pub(super) async fn accept(&self, id: StreamId) -> io::Result<()> {
        self.lock().reply(id, &Headers::default());
        self.flush().await
    }

    pub(super) async fn send(&self, id: StreamId, data: &[u8]) -> io::Result<()> {
        self.lock().send(id, data);
        self.flush().await
    }

    pub(super) async fn keep_alive(&self, id: StreamId) -> io::Result<()> {
        self.lock().keep_alive(id);
        self.flush().await
    }

    pub(super) async fn finish(&self, id: StreamId) -> io::Result<()> {
        self.lock().finish(id);
        self.flush().await
    }

    pub(super) async fn reset(&self, id: StreamId) -> io::Result<()> {
        self.lock().reset(id);
        self.flush().await
    }
}
