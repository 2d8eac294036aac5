//! Delivery of pod change hints to subscribers.

use crate::Hint;
use futures::{
    StreamExt,
    stream::{BoxStream, poll_fn},
};
use luthier_env::lock;
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, Weak},
    task::{Poll, Waker},
};

/// A broadcaster of [`Hint`]s, for implementing
/// [`ContainerRuntime::hints`](crate::ContainerRuntime::hints).
///
/// Hints are coalesced: a slow subscriber holds at most one entry per pod.
///
/// ```
/// use futures::{FutureExt, StreamExt};
/// use luthier_runtime::{Hint, HintBroadcaster};
///
/// let hints = HintBroadcaster::default();
/// let mut stream = hints.subscribe();
/// assert_eq!(stream.next().now_or_never(), Some(Some(Hint::Resync)));
/// hints.changed("pod-1");
/// assert_eq!(stream.next().now_or_never(), Some(Some(Hint::Changed("pod-1".into()))));
/// ```
#[derive(Clone, Debug, Default)]
pub struct HintBroadcaster(Arc<Mutex<Vec<Weak<Mutex<Pending>>>>>);

#[derive(Debug, Default)]
struct Pending {
    resync: bool,
    pods: BTreeSet<String>,
    waker: Option<Waker>,
}

impl HintBroadcaster {
    /// Returns a new subscription, which starts with [`Hint::Resync`].
    pub fn subscribe(&self) -> BoxStream<'static, Hint> {
        let subscriber = Arc::new(Mutex::new(Pending {
            resync: true,
            ..Pending::default()
        }));

        // On a quiet node no hint removes the subscriptions of streams that have ended.
        let mut subscribers = lock(&self.0);
        subscribers.retain(|other| other.strong_count() > 0);
        subscribers.push(Arc::downgrade(&subscriber));
        drop(subscribers);

        poll_fn(move |cx| {
            let mut pending = lock(&subscriber);
            if std::mem::take(&mut pending.resync) {
                pending.pods.clear();
                return Poll::Ready(Some(Hint::Resync));
            }
            if let Some(pod) = pending.pods.pop_first() {
                return Poll::Ready(Some(Hint::Changed(pod)));
            }
            pending.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .boxed()
    }

    /// Sends [`Hint::Changed`] for a pod. Call it after the pod's status reflects the change, and
    /// without holding a lock that reading the status takes.
    pub fn changed(&self, pod_uid: &str) {
        self.notify(|p| {
            if !p.pods.contains(pod_uid) {
                p.pods.insert(pod_uid.to_owned());
            }
        });
    }

    /// Sends [`Hint::Resync`] to all subscribers.
    pub fn resync(&self) {
        self.notify(|p| p.resync = true);
    }

    fn notify(&self, update: impl Fn(&mut Pending)) {
        let mut wake = Vec::new();
        lock(&self.0).retain(|subscriber| {
            let Some(pending) = subscriber.upgrade() else {
                return false;
            };
            let mut pending = lock(&pending);
            update(&mut pending);
            wake.extend(pending.waker.take());
            true
        });
        wake.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_subscriptions_do_not_add_up_without_a_hint() {
        let hints = HintBroadcaster::default();
        for _ in 0..100 {
            drop(hints.subscribe());
        }
        assert_eq!(lock(&hints.0).len(), 1);
    }

    #[tokio::test]
    async fn slow_subscriber_receives_one_hint_per_pod() {
        let hints = HintBroadcaster::default();
        let mut s = hints.subscribe();
        assert_eq!(s.next().await, Some(Hint::Resync));
        for _ in 0..100 {
            hints.changed("a");
            hints.changed("b");
        }
        assert_eq!(s.next().await, Some(Hint::Changed("a".into())));
        assert_eq!(s.next().await, Some(Hint::Changed("b".into())));
        hints.changed("c");
        hints.resync();
        assert_eq!(s.next().await, Some(Hint::Resync));
        assert!(futures::poll!(s.next()).is_pending());
    }
}
