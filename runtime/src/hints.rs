use crate::Hint;
use futures::{
    StreamExt,
    stream::{BoxStream, poll_fn},
};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError, Weak},
    task::{Poll, Waker},
};

/// Tells any number of subscribers which pods to look at: what an implementation of
/// [`ContainerRuntime::hints`](crate::ContainerRuntime::hints) is made of.
///
/// A subscriber that is slow holds one entry a pod, however often the pod changed.
#[derive(Clone, Debug, Default)]
pub struct HintBroadcaster(Arc<Mutex<Vec<Weak<Mutex<Pending>>>>>);

#[derive(Debug, Default)]
struct Pending {
    resync: bool,
    pods: BTreeSet<String>,
    waker: Option<Waker>,
}

impl HintBroadcaster {
    /// A subscription; it begins with [`Hint::Resync`].
    pub fn subscribe(&self) -> BoxStream<'static, Hint> {
        let mine = Arc::new(Mutex::new(Pending {
            resync: true,
            ..Pending::default()
        }));
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(Arc::downgrade(&mine));
        poll_fn(move |cx| {
            let mut pending = mine.lock().unwrap_or_else(PoisonError::into_inner);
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

    /// The pod of this UID changed. Call it after the view shows the change, and not under a lock that a view takes.
    pub fn changed(&self, pod_uid: &str) {
        self.tell(|p| {
            if !p.pods.contains(pod_uid) {
                p.pods.insert(pod_uid.to_owned());
            }
        });
    }

    /// Anything may have changed.
    pub fn resync(&self) {
        self.tell(|p| p.resync = true);
    }

    fn tell(&self, what: impl Fn(&mut Pending)) {
        let mut wake = Vec::new();
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .retain(|subscriber| {
                let Some(pending) = subscriber.upgrade() else {
                    return false;
                };
                let mut pending = pending.lock().unwrap_or_else(PoisonError::into_inner);
                what(&mut pending);
                wake.extend(pending.waker.take());
                true
            });
        wake.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_subscriber_gets_one_hint_a_pod() {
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
