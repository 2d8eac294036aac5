//! The write half under a WebSocket.
//!
//! tungstenite replies to a ping while it reads, and ends the input if that write fails. The data
//! that follows a ping from a client that has since left would be lost.

use luthier_env::Cancel;
use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};
use tokio::io::AsyncWrite;

/// A writer that can hide its errors from tungstenite.
pub(in crate::server) struct Outgoing<W> {
    inner: W,
    failed: Option<Cancel>,
}

impl<W> Outgoing<W> {
    pub(super) fn new(inner: W) -> Self {
        Self {
            inner,
            failed: None,
        }
    }

    /// Makes each later write appear to succeed. One that fails cancels the returned token.
    pub(in crate::server) fn divert_errors(&mut self) -> Cancel {
        self.failed.insert(Cancel::new()).clone()
    }

    fn divert<T>(&self, result: io::Result<T>, success: T) -> io::Result<T> {
        match &self.failed {
            Some(failed) if result.is_err() => {
                failed.cancel();
                Ok(success)
            }
            _ => result,
        }
    }
}

impl<W: AsyncWrite + Unpin> AsyncWrite for Outgoing<W> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write(task, bytes);
        written.map(|result| self.divert(result, bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.inner).poll_flush(task);
        flushed.map(|result| self.divert(result, ()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(task)
    }
}
