//! A socket whose writes fail once its peer has stopped reading.

use futures::{FutureExt, future::BoxFuture};
use luthier_env::Env;
use luthier_orchestrator::fleet::Stream;
use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(super) struct Impatient {
    socket: Stream,
    env: Env,
    limit: Duration,
    /// The end of the wait of the write that is blocked.
    deadline: Option<BoxFuture<'static, ()>>,
}

impl Impatient {
    pub(super) fn new(env: &Env, socket: Stream, limit: Duration) -> Self {
        Self {
            socket,
            env: env.clone(),
            limit,
            deadline: None,
        }
    }

    pub(super) fn into_inner(self) -> Stream {
        self.socket
    }

    fn bound<T>(&mut self, cx: &mut Context<'_>, poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if poll.is_ready() {
            self.deadline = None;
            return poll;
        }
        let deadline = self.deadline.get_or_insert_with(|| {
            let env = self.env.clone();
            let limit = self.limit;
            async move { env.sleep(limit).await }.boxed()
        });
        std::task::ready!(deadline.poll_unpin(cx));
        self.deadline = None;
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Impatient {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Impatient {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.socket).poll_write(cx, bytes);
        self.bound(cx, poll)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.socket).poll_flush(cx);
        self.bound(cx, poll)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.socket).poll_shutdown(cx);
        self.bound(cx, poll)
    }
}
