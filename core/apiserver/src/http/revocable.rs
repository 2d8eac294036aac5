//! Closes a node's connection, with its watches or its tunnel, when its certificate is revoked.

use super::handle::Peer;
use crate::{dial::nodes::Duplex, revocation::NodeCertificate};
use luthier_env::CancelOnDrop;
use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Has `peer.closing` cancelled if the peer is revoked while the returned stream exists.
pub(super) fn watch(peer: &mut Peer, stream: Box<dyn Duplex>) -> Box<dyn Duplex> {
    let Some(certificate) = peer.certificate.as_deref().and_then(NodeCertificate::parse) else {
        return stream;
    };
    peer.closing = peer.closing.child();
    let closing = peer.closing.clone();
    let open = CancelOnDrop::default();
    let dropped = open.0.cancelled();

    // A peer that is revoked already keeps its connection, to receive the 401 with the cause.
    let storage = peer.router.cx.storage.clone();
    let start = storage.view();
    let work = async move {
        luthier_env::select! {
            () = dropped => {}
            () = certificate.until_revoked(&storage, start) => closing.cancel(),
        }
    };
    peer.router
        .cx
        .env
        .spawn("apiserver/revocation", work)
        .detach();
    Box::new(Watched {
        stream,
        _open: open,
    })
}

/// A stream that reports its end. After an upgrade, it outlives the task of its connection.
struct Watched {
    stream: Box<dyn Duplex>,
    _open: CancelOnDrop,
}

impl AsyncRead for Watched {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Watched {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
