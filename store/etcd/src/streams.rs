//! An executor that runs the HTTP/2 streams of a connection on the connection's own task.
//!
//! hyper normally spawns a task per request. A request here takes a few microseconds between two
//! awaits, less than handing it to another thread and back. Polling the streams together with the
//! connection also lets their output share one write.

use crate::cork::Corked;
use futures::{
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt},
    task::AtomicWaker,
};
use luthier_env::lock;
use std::{
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    task::{Context, Poll, Wake, Waker},
};

/// Maximum polling rounds before yielding to other tasks.
const MAX_POLL_ROUNDS: usize = 6;

/// A hyper executor that queues futures for a [`ConnectionDriver`].
#[derive(Clone, Default)]
pub(crate) struct StreamExecutor(Arc<Mutex<Vec<BoxFuture<'static, ()>>>>);

impl<F> hyper::rt::Executor<F> for StreamExecutor
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, stream: F) {
        self.lock().push(Box::pin(stream));
    }
}

impl StreamExecutor {
    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<BoxFuture<'static, ()>>> {
        lock(&self.0)
    }

    /// Returns a future that drives `connection` and the streams spawned on this executor.
    pub(crate) fn drive<C: Future>(self, connection: C, socket: Corked) -> ConnectionDriver<C> {
        ConnectionDriver {
            socket,
            relay: Arc::default(),
            connection: Box::pin(connection),
            done: None,
            new: self,
            streams: FuturesUnordered::new(),
        }
    }
}

/// A future that completes when the connection and all its streams have completed.
pub(crate) struct ConnectionDriver<C: Future> {
    connection: Pin<Box<C>>,
    socket: Corked,
    relay: Arc<DeferredWaker>,
    done: Option<C::Output>,
    new: StreamExecutor,
    streams: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl<C: Future> ConnectionDriver<C> {
    pub(crate) fn connection(&mut self) -> Pin<&mut C> {
        self.connection.as_mut()
    }

    fn round(&mut self, cx: &mut Context<'_>) {
        self.relay.woken.store(false, SeqCst);
        while let Poll::Ready(Some(())) = self.streams.poll_next_unpin(cx) {}
        // Poll the connection after the streams, so that it sends their output.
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

impl<C: Future> Unpin for ConnectionDriver<C> {}

impl<C: Future> Future for ConnectionDriver<C> {
    type Output = C::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<C::Output> {
        let relay = self.relay.clone();
        relay.task.take();
        let waker = Waker::from(relay.clone());
        let inner = &mut Context::from_waker(&waker);
        for _ in 0..MAX_POLL_ROUNDS {
            self.round(inner);
            if !relay.woken.load(SeqCst) {
                break;
            }
        }
        // A write error ends the connection at its next read.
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

/// A waker that wakes the task only while it is not being polled.
///
/// The streams and the connection wake each other constantly, and tokio unparks another thread
/// whenever a task wakes itself.
#[derive(Default)]
struct DeferredWaker {
    woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for DeferredWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }
    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.store(true, SeqCst);
        self.task.wake();
    }
}
