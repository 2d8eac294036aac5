//! The two directions of an HTTP/2 stream as byte streams, and their flow control.

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};
use std::{
    future::poll_fn,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::OwnedSemaphorePermit,
};

/// Several times what one user of the API may have open.
pub(crate) const MAX_STREAMS: u32 = 4096;
pub(crate) const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The sum of all streams' windows, so that unread streams cannot use it up. A window allocates
/// nothing.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = MAX_STREAMS * STREAM_WINDOW_BYTES;
pub(crate) const MAX_HEADER_BYTES: u32 = 4 << 10;

/// A bidirectional byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The incoming direction. The peer may send more as it is read.
pub(crate) struct Reader {
    frames: RecvStream,
    /// The unread part of the last frame.
    rest: Bytes,
    /// The stream's share of [`MAX_STREAMS`], at the end that counts them.
    _permit: Option<OwnedSemaphorePermit>,
}

impl Reader {
    pub(crate) fn new(frames: RecvStream, permit: Option<OwnedSemaphorePermit>) -> Self {
        Self {
            frames,
            rest: Bytes::new(),
            _permit: permit,
        }
    }

    /// Returns the next frame's data, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Option<io::Result<Bytes>> {
        poll_fn(|task| self.poll_next(task)).await
    }

    fn poll_next(&mut self, task: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        let frame = ready!(self.frames.poll_data(task)).map(|frame| {
            let data = frame.map_err(broken)?;
            let released = self.frames.flow_control().release_capacity(data.len());
            released.map(|()| data).map_err(broken)
        });
        Poll::Ready(frame)
    }
}

impl AsyncRead for Reader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.rest.is_empty() {
            match ready!(self.poll_next(task)) {
                Some(data) => self.rest = data?,
                None => return Poll::Ready(Ok(())),
            }
        }
        let count = self.rest.len().min(buffer.remaining());
        buffer.put_slice(&self.rest.split_to(count));
        Poll::Ready(Ok(()))
    }
}

/// The outgoing direction. It accepts only what the peer has room for.
pub(crate) struct Writer {
    frames: SendStream<Bytes>,
    is_shut_down: bool,
}

impl Writer {
    pub(crate) fn new(frames: SendStream<Bytes>) -> Self {
        Self {
            frames,
            is_shut_down: false,
        }
    }

    /// Waits until the peer drops the stream, or the tunnel ends.
    pub(crate) async fn abandoned(&mut self) {
        let _ = poll_fn(|task| self.frames.poll_reset(task)).await;
    }

    /// Makes the peer's reads fail.
    pub(crate) fn abort(&mut self) {
        self.frames.send_reset(Reason::CONNECT_ERROR);
    }
}

impl AsyncWrite for Writer {
    fn poll_write(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        self.frames.reserve_capacity(bytes.len());
        while self.frames.capacity() == 0 {
            match ready!(self.frames.poll_capacity(task)) {
                Some(granted) => granted.map_err(broken)?,
                None => return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
            };
        }

        let count = bytes.len().min(self.frames.capacity());
        let data = Bytes::copy_from_slice(&bytes[..count]);
        let sent = self.frames.send_data(data, false);
        Poll::Ready(sent.map(|()| count).map_err(broken))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The connection's task sends every frame as soon as it can.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::replace(&mut self.is_shut_down, true) {
            return Poll::Ready(Ok(()));
        }
        Poll::Ready(self.frames.send_data(Bytes::new(), true).map_err(broken))
    }
}

fn broken(error: h2::Error) -> io::Error {
    let cause = if error.is_reset() {
        "connection reset by peer".to_owned()
    } else {
        format!("the node's tunnel has ended: {error}")
    };
    io::Error::new(io::ErrorKind::ConnectionReset, cause)
}
