//! Ends a server's connection to a kubelet, with its log or session, when that node is revoked.

use super::NodeCertificate;
use crate::storage::{Storage, View};
use futures::future::{BoxFuture, Fuse, FusedFuture, FutureExt};
use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream whose reads fail from a revocation on.
pub(crate) struct UntilRevoked<S> {
    stream: S,
    revoked: Fuse<BoxFuture<'static, ()>>,
}

impl<S> UntilRevoked<S> {
    /// Ends `stream` at any revocation of `node` after `start`.
    pub(crate) fn new(stream: S, node: String, storage: Arc<Storage>, start: View) -> Self {
        let certificate = NodeCertificate {
            node,
            generation: None,
        };
        let revoked = async move { certificate.until_revoked(&storage, start).await };
        Self {
            stream,
            revoked: revoked.boxed().fuse(),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for UntilRevoked<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.revoked.is_terminated() || self.revoked.poll_unpin(cx).is_ready() {
            return Poll::Ready(Err(io::Error::other("the node was revoked")));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for UntilRevoked<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_env::Cancel;
    use tokio::io::AsyncReadExt;

    #[tokio::test]
    async fn every_read_after_a_revocation_fails() {
        let revocation = Cancel::new();
        let mut stream = UntilRevoked {
            stream: tokio::io::repeat(7),
            revoked: revocation.cancelled().boxed().fuse(),
        };
        assert_eq!(stream.read_u8().await.unwrap(), 7);

        revocation.cancel();

        for _ in 0..2 {
            assert!(stream.read_u8().await.is_err());
        }
    }
}
