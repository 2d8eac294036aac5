//! A pipe in memory that distinguishes a shutdown from a drop.

use super::frames::Fault;
use futures::{FutureExt, future::Shared};
use luthier_env::CancelOnDrop;
use std::{
    io,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, ready},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf},
    sync::oneshot,
};

const BUFFER_BYTES: usize = 32 << 10;

/// The way in which one direction has ended. The first counts.
type Ending = Arc<OnceLock<Result<(), Fault>>>;

/// One end of a pipe.
pub(super) struct Pipe {
    io: DuplexStream,
    incoming: Ending,
    outgoing: Ending,
    /// The result of passing on what is written here, and the guard of the task that does it.
    bridge: Option<(Shared<oneshot::Receiver<Result<(), Fault>>>, CancelOnDrop)>,
}

pub(super) fn pair() -> (Pipe, Pipe) {
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    let near = Pipe {
        io: near,
        incoming: Ending::default(),
        outgoing: Ending::default(),
        bridge: None,
    };
    let far = Pipe {
        io: far,
        incoming: near.outgoing.clone(),
        outgoing: near.incoming.clone(),
        bridge: None,
    };
    (near, far)
}

impl Pipe {
    /// Makes a shutdown wait for `receipt`, and writes fail with its error.
    pub(super) fn bridged(
        mut self,
        receipt: oneshot::Receiver<Result<(), Fault>>,
        task: CancelOnDrop,
    ) -> Self {
        self.bridge = Some((receipt.shared(), task));
        self
    }

    /// Makes the other end read `fault` after the data, unless this one was shut down.
    pub(super) fn fail(self, fault: Fault) {
        self.outgoing.get_or_init(|| Err(fault));
    }

    fn poll_receipt(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some((receipt, _)) = &mut self.bridge else {
            return Poll::Ready(Ok(()));
        };
        // A handle that has returned the result cannot be polled again, but its clone can.
        let unused = receipt.clone();
        let result = ready!(receipt.poll_unpin(cx));
        *receipt = unused;
        Poll::Ready(Ok(result.unwrap_or_else(|_| dropped())?))
    }
}

fn dropped() -> Result<(), Fault> {
    Err(Fault::new("the other end was dropped without a shutdown"))
}

impl AsyncRead for Pipe {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
        if room > 0 && buffer.remaining() == room {
            self.incoming.get_or_init(dropped).clone()?;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // Only a failure matters before the shutdown.
        let _ = self.poll_receipt(cx)?;
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let _ = self.poll_receipt(cx)?;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.outgoing.get_or_init(|| Ok(()));
        ready!(Pin::new(&mut self.io).poll_shutdown(cx))?;
        self.poll_receipt(cx)
    }
}
