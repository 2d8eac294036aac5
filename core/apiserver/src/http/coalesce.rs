//! Sends the frames that an HTTP/2 connection has ready in one TLS record and one system call.
//!
//! h2 flushes after each DATA frame of more than 256 bytes. Here a flush does nothing, and the
//! task of the connection calls [`Coalesced::poll_send`] each time that h2 has no more to do.

use luthier_env::lock;
use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The content of one TLS record. Larger writes are not copied.
const MAX_HELD_BYTES: usize = 16 << 10;
/// Enough for most responses with their watch event.
const INITIAL_CAPACITY_BYTES: usize = 8 << 10;

/// A stream that holds back small writes. Its clones are used by one task.
pub(super) struct Coalesced<S>(Arc<Mutex<Output<S>>>);

struct Output<S> {
    stream: S,
    /// It has no capacity while it is empty, because most connections are idle.
    held: Vec<u8>,
    needs_flush: bool,
}

impl<S> Clone for Coalesced<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S> Coalesced<S> {
    pub(super) fn new(stream: S) -> Self {
        Self(Arc::new(Mutex::new(Output {
            stream,
            held: Vec::new(),
            needs_flush: false,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Output<S>> {
        lock(&self.0)
    }
}

impl<S: AsyncWrite + Unpin> Coalesced<S> {
    /// Writes and flushes all output so far.
    pub(super) fn poll_send(&self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut output = self.lock();
        if output.needs_flush {
            ready!(output.poll_write_held(task))?;
            ready!(Pin::new(&mut output.stream).poll_flush(task))?;
            output.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> Output<S> {
    fn poll_write_held(&mut self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(task, &self.held))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.held.drain(..written);
        }
        self.held = Vec::new();
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Coalesced<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.lock().stream).poll_read(task, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Coalesced<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(task, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        let mut output = self.lock();
        output.needs_flush = true;
        if output.held.len() + bytes > MAX_HELD_BYTES {
            ready!(output.poll_write_held(task))?;
        }
        if bytes > MAX_HELD_BYTES {
            return Pin::new(&mut output.stream).poll_write_vectored(task, slices);
        }

        if output.held.is_empty() {
            output.held.reserve_exact(bytes.max(INITIAL_CAPACITY_BYTES));
        }
        for slice in slices {
            output.held.extend_from_slice(slice);
        }
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(task))?;
        Pin::new(&mut self.lock().stream).poll_shutdown(task)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::future::poll_fn;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test]
    async fn flushed_frames_are_held_until_they_are_sent_together() {
        let (near, mut far) = duplex(100);
        let mut stream = Coalesced::new(near);
        for frame in [b"ab", b"cd"] {
            stream.write_all(frame).await.unwrap();
            stream.flush().await.unwrap();
        }
        assert!(far.read_u8().now_or_never().is_none());

        poll_fn(|task| stream.poll_send(task)).await.unwrap();
        assert_eq!(far.read_u32().await.unwrap().to_be_bytes(), *b"abcd");
        assert_eq!(stream.lock().held.capacity(), 0);
    }

    #[tokio::test]
    async fn slow_reader_gets_small_and_large_writes_in_order_before_the_end() {
        let (near, mut far) = duplex(1000);
        let mut stream = Coalesced::new(near);
        let frames = [9, 10_000, 10_000, 40_000, 7].map(|bytes| vec![(bytes % 251) as u8; bytes]);
        let write = async {
            for frame in &frames {
                stream.write_all(frame).await.unwrap();
                assert!(stream.lock().held.len() <= MAX_HELD_BYTES);
            }
            stream.shutdown().await.unwrap();
        };

        let mut received = Vec::new();
        let ((), read) = futures::join!(write, far.read_to_end(&mut received));
        read.unwrap();
        assert_eq!(received, frames.concat());
    }
}
