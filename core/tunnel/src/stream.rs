//! The two directions of an HTTP/2 stream as byte streams, and their flow control.

use bytes::{Bytes, BytesMut};
use h2::{Reason, RecvStream, SendStream};
use luthier_env::{Env, Task, lock};
use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker, ready},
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
///
/// A task moves each frame to one buffer as it arrives. h2 charges the connection up to 255 bytes
/// for each small frame that it holds, which no window limits, and closes it over too many.
pub(crate) struct Reader {
    inbox: Arc<Mutex<Inbox>>,
    filling: Task<()>,
    /// The stream's share of [`MAX_STREAMS`], at the end that counts them.
    _permit: Option<OwnedSemaphorePermit>,
}

struct Inbox {
    frames: RecvStream,
    /// At most a window, because capacity is released only for what has left it.
    unread: BytesMut,
    /// The end of the stream, which follows `unread`.
    end: Option<io::Result<()>>,
    reader: Option<Waker>,
}

impl Reader {
    pub(crate) fn start(
        env: &Env,
        frames: RecvStream,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        let inbox = Arc::new(Mutex::new(Inbox {
            frames,
            unread: BytesMut::new(),
            end: None,
            reader: None,
        }));

        // Weak, so that the stream ends with its reader and not when the task next runs.
        let weak = Arc::downgrade(&inbox);
        let filling = poll_fn(move |task| {
            let Some(inbox) = weak.upgrade() else {
                return Poll::Ready(());
            };
            lock(&inbox).poll_fill(task)
        });
        Self {
            inbox,
            filling: env.spawn("tunnel/stream", filling),
            _permit: permit,
        }
    }

    /// Returns up to `max_bytes`, or `None` at the end.
    pub(crate) async fn next(&mut self, max_bytes: usize) -> Option<io::Result<Bytes>> {
        poll_fn(|task| lock(&self.inbox).poll_take(task, max_bytes)).await
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.filling.abort();
    }
}

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let taken = lock(&self.inbox).poll_take(task, buffer.remaining());
        if let Some(data) = ready!(taken) {
            buffer.put_slice(&data?);
        }
        Poll::Ready(Ok(()))
    }
}

impl Inbox {
    /// Takes all frames from h2. It is ready at the end of the stream.
    fn poll_fill(&mut self, task: &mut Context<'_>) -> Poll<()> {
        while self.end.is_none() {
            match ready!(self.frames.poll_data(task)) {
                Some(Ok(data)) => self.unread.extend_from_slice(&data),
                Some(Err(error)) => self.end = Some(Err(broken(error))),
                None => self.end = Some(Ok(())),
            }
            if let Some(reader) = self.reader.take() {
                reader.wake();
            }
        }
        Poll::Ready(())
    }

    fn poll_take(
        &mut self,
        task: &Context<'_>,
        max_bytes: usize,
    ) -> Poll<Option<io::Result<Bytes>>> {
        if !self.unread.is_empty() {
            let count = self.unread.len().min(max_bytes);
            let data = self.unread.split_to(count).freeze();
            if self.unread.is_empty() {
                // An idle stream keeps no memory.
                self.unread = BytesMut::new();
            }
            let released = self.frames.flow_control().release_capacity(count);
            return Poll::Ready(Some(released.map(|()| data).map_err(broken)));
        }

        match &self.end {
            Some(Ok(())) => Poll::Ready(None),
            Some(Err(error)) => {
                let copy = io::Error::new(error.kind(), error.to_string());
                Poll::Ready(Some(Err(copy)))
            }
            None => {
                self.reader = Some(task.waker().clone());
                Poll::Pending
            }
        }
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
