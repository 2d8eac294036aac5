//! The test's end of a TCP connection with a program.

use super::{Instance, tls};
use futures::{
    FutureExt,
    future::{BoxFuture, Fuse, FusedFuture},
};
use luthier_apiserver::nodes::{Duplex, NodeStream};
use std::{
    fmt, io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A TCP connection with a program, from [`mock_tcp`](crate::TestCluster::mock_tcp) or
/// [`Process::connect`](crate::Process::connect). It ends when the program does.
pub struct Connection {
    stream: NodeStream,
    instance: Arc<Instance>,
    /// The `name:port` that the program has dialled, if it is the client.
    host: Option<String>,
    /// The end of the instance, once for each direction, since two tasks may share them.
    ends: [Fuse<BoxFuture<'static, ()>>; 2],
    loses_response: bool,
    has_read: bool,
}

#[derive(Clone, Copy)]
enum Direction {
    Read,
    Write,
}

impl Connection {
    /// Answers the program's TLS handshake with a certificate of the run's authority, and returns
    /// the connection inside. A mock of PostgreSQL or SMTP calls it after its first messages.
    ///
    /// # Errors
    /// Fails if the handshake does, or if the program is not the client.
    pub async fn accept_tls(mut self) -> io::Result<Self> {
        let Some(host) = self.host.clone() else {
            return Err(io::Error::other(
                "cannot accept TLS: the program is the server of this connection",
            ));
        };
        let instance = self.instance.clone();
        let loses_response = std::mem::take(&mut self.loses_response);
        let stream = tls::accept(&instance, &host, &[], Box::new(self)).await?;
        Ok(Self::new(stream, &instance).of_mock(host, loses_response))
    }

    pub(super) fn new(stream: impl Duplex + 'static, instance: &Arc<Instance>) -> Self {
        Self {
            stream: Box::new(stream),
            instance: instance.clone(),
            host: None,
            ends: std::array::from_fn(|_| instance.dead.cancelled().boxed().fuse()),
            loses_response: false,
            has_read: false,
        }
    }

    /// Marks a connection to a mock. One that `loses_response` breaks at the mock's first reply.
    pub(super) fn of_mock(self, host: String, loses_response: bool) -> Self {
        Self {
            host: Some(host),
            loses_response,
            ..self
        }
    }

    /// Returns whether the program has ended. Its sockets may wake no task after that.
    fn has_ended(&mut self, direction: Direction, cx: &mut Context<'_>) -> bool {
        let end = &mut self.ends[direction as usize];
        end.is_terminated() || end.poll_unpin(cx).is_ready()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.has_read |= result.is_ready();
        if result.is_pending() && self.has_ended(Direction::Read, cx) {
            return Poll::Ready(Ok(()));
        }
        result
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.loses_response && self.has_read {
            self.stream = Box::new(tokio::io::empty());
        } else if !self.has_ended(Direction::Write, cx) {
            return Pin::new(&mut self.stream).poll_write(cx, bytes);
        }
        Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("process", &self.instance.supervisor.name)
            .field("host", &self.host)
            .finish_non_exhaustive()
    }
}
