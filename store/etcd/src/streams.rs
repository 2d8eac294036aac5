//! The streams of a connection, in the connection's own task.
//!
//! hyper wants a task for each request. A request here is a few microseconds of work between two waits, less than it takes to hand a
//! task to another thread and its answer back. So they take turns with the connection, and what they have to say leaves in one piece.

use crate::cork::Corked;
use futures::{
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt},
    task::AtomicWaker,
};
use std::{
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    task::{Context, Poll, Wake, Waker},
};

/// After so many rounds other tasks have their turn.
const ROUNDS: usize = 6;

/// Takes what hyper wants to run.
#[derive(Clone, Default)]
pub(crate) struct Streams(Arc<Mutex<Vec<BoxFuture<'static, ()>>>>);

impl<F> hyper::rt::Executor<F> for Streams
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, stream: F) {
        self.lock().push(Box::pin(stream));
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
            relay: Arc::default(),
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
    relay: Arc<Relay>,
    done: Option<C::Output>,
    new: Streams,
    streams: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl<C: Future> Together<C> {
    pub(crate) fn connection(&mut self) -> Pin<&mut C> {
        self.connection.as_mut()
    }

    fn round(&mut self, cx: &mut Context<'_>) {
        self.relay.woken.store(false, SeqCst);
        while let Poll::Ready(Some(())) = self.streams.poll_next_unpin(cx) {}
        // after the streams, so that it sends what they have to say
        if self.done.is_none()
            && let Poll::Ready(done) = self.connection.as_mut().poll(cx)
        {
            self.done = Some(done);
        }
        for stream in self.new.lock().drain(..) {
            self.streams.push(stream);
            self.relay.woken.store(true, SeqCst);
        }
    }
}

impl<C: Future> Unpin for Together<C> {}

impl<C: Future> Future for Together<C> {
    type Output = C::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<C::Output> {
        let relay = self.relay.clone();
        relay.task.take();
        let waker = Waker::from(relay.clone());
        let inner = &mut Context::from_waker(&waker);
        for _ in 0..ROUNDS {
            self.round(inner);
            if !relay.woken.load(SeqCst) {
                break;
            }
        }
        // a socket that cannot be written ends the connection at its next read
        let _ = self.socket.poll_uncork(inner);
        if self.streams.is_empty()
            && let Some(done) = self.done.take()
        {
            return Poll::Ready(done);
        }
        relay.task.register(cx.waker());
        if relay.woken.load(SeqCst) {
            relay.task.wake();
        }
        Poll::Pending
    }
}

/// Wakes the task only while it does not run. Streams and connection wake each other all the time, and for a task that wakes itself
/// tokio rouses another thread.
#[derive(Default)]
struct Relay {
    woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }
    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.store(true, SeqCst);
        self.task.wake();
    }
}
