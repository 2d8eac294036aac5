//! Keeps a connection that always has input from holding up the runtime.
//!
//! Decrypting and parsing precede authentication, so no user's limits cover them. tokio alone lets
//! a task read 128 times in a row, and looks for other sockets' events only every 61 tasks. That
//! can delay Raft's heartbeats beyond the election timeout.

use std::{
    io::{self, IoSlice},
    pin::{Pin, pin},
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The input after which other tasks and sockets get a turn.
const TURN_BYTES: usize = 32 << 10;

/// A stream that yields to the runtime between reads.
pub(super) struct Yielding<S> {
    stream: S,
    /// The input since the last yield.
    read_bytes: usize,
}

impl<S> Yielding<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            read_bytes: 0,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Yielding<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read_bytes >= TURN_BYTES {
            self.read_bytes = 0;
            // Unlike a plain wake, this defers the task until the runtime has polled its sockets.
            ready!(pin!(tokio::task::yield_now()).poll(task));
        }

        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(task, buffer);
        self.read_bytes += buffer.filled().len() - before;
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Yielding<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(task, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(task, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(task)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(task)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::io::AsyncReadExt;

    #[tokio::test]
    async fn reader_with_endless_input_yields_and_is_woken_again() {
        let mut stream = Yielding::new(tokio::io::repeat(0));
        let mut buffer = vec![0; TURN_BYTES];
        for _ in 0..3 {
            stream.read_exact(&mut buffer).await.unwrap();
        }
        assert!(stream.read_u8().now_or_never().is_none());
    }
}
