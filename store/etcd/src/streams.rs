//! The streams of a connection, in the connection's own task.
//!
//! hyper wants a task for each request. A request here is a few microseconds of work between two waits, less than it takes to hand a
//! task to another thread and its answer back. So they take turns with the connection, and what they have to say leaves in one piece.

use crate::cork::Corked;
use futures::{
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt},
};
use std::{
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
};

/// Takes what hyper wants to run.
#[derive(Clone, Default)]
pub(crate) struct Streams(Arc<Mutex<Vec<BoxFuture<'static, ()>>>>);

impl<F> hyper::rt::Executor<F> for Streams
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    fn execute(&self, stream: F) {
        let stream = Box::pin(async move { drop(stream.await) });
        self.lock().push(stream);
    }
}

impl Streams {
    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<BoxFuture<'static, ()>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The connection together with its streams.
    pub(crate) fn of<C: Future>(self, connection: C, socket: Corked) -> Together<C> {
        Together {
            socket,
            connection: Box::pin(connection),
            done: None,
            new: self,
            streams: FuturesUnordered::new(),
        }
    }
}

/// Ends when the connection and all of its streams have.
pub(crate) struct Together<C: Future> {
    connection: Pin<Box<C>>,
    socket: Corked,
    done: Option<C::Output>,
    new: Streams,
    streams: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl<C: Future> Together<C> {
    pub(crate) fn connection(&mut self) -> Pin<&mut C> {
        self.connection.as_mut()
    }
}

impl<C: Future> Unpin for Together<C> {}

impl<C: Future> Future for Together<C> {
    type Output = C::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<C::Output> {
        let this = &mut *self;
        loop {
            while let Poll::Ready(Some(())) = this.streams.poll_next_unpin(cx) {}
            // after the streams, so that it sends what they have to say
            if this.done.is_none()
                && let Poll::Ready(done) = this.connection.as_mut().poll(cx)
            {
                this.done = Some(done);
            }
            let new = std::mem::take(&mut *this.new.lock());
            if !new.is_empty() {
                this.streams.extend(new);
                continue;
            }
            // a socket that cannot be written ends the connection at its next read
            let _ = this.socket.poll_uncork(cx);
            if this.streams.is_empty()
                && let Some(done) = this.done.take()
            {
                return Poll::Ready(done);
            }
            return Poll::Pending;
        }
    }
}
