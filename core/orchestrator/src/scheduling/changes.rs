//! A subscription that a reconcile drains, and that triggers the next one.

use futures::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use std::{
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
};
use tokio::sync::Notify;

/// A second subscription for the triggers would queue every object and every change once more.
pub(crate) struct Changes<T> {
    stream: BoxStream<'static, T>,
    arrived: Arc<Arrived>,
}

#[derive(Default)]
struct Arrived(Notify);

impl Wake for Arrived {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl<T> Changes<T> {
    pub(crate) fn new(stream: BoxStream<'static, T>) -> Self {
        Self {
            stream,
            arrived: Arc::default(),
        }
    }

    /// Returns the next change. After `None`, the next one to arrive causes a trigger.
    pub(crate) fn pop(&mut self) -> Option<T> {
        let waker = Waker::from(self.arrived.clone());
        match self
            .stream
            .poll_next_unpin(&mut Context::from_waker(&waker))
        {
            Poll::Ready(change) => change,
            Poll::Pending => None,
        }
    }

    pub(crate) fn triggers(&self) -> impl Stream<Item = Vec<()>> + Send + use<T> {
        stream::unfold(self.arrived.clone(), |arrived| async move {
            arrived.0.notified().await;
            Some((vec![()], arrived))
        })
    }
}
