//! Requests for reconciles from outside the cluster.

use crate::ObjectKey;
use futures::{Stream, stream};
use luthier_env::lock;
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, Weak},
};
use tokio::sync::Notify;

/// The number of undelivered keys beyond which a controller reconciles all its objects instead.
const MAX_PENDING_KEYS: usize = 10_000;

/// A handle with which any thread asks controllers to reconcile, for example when a Git server
/// reports a push. Clones reach the same controllers.
///
/// Create it outside the function that builds the loop, and pass it to
/// [`Controller::with_trigger`](crate::Controller::with_trigger).
///
/// # Guarantees
/// No call blocks. Requests for one object are merged until its reconcile starts.
///
/// # Caveats
/// A request has no effect in a process that is not the leader. A controller that starts later
/// reconciles all its objects anyway.
#[derive(Clone, Debug, Default)]
pub struct Trigger {
    subscribers: Arc<Mutex<Vec<Weak<Subscriber>>>>,
}

#[derive(Debug, Default)]
struct Subscriber {
    pending: Mutex<Requested>,
    changed: Notify,
}

#[derive(Debug)]
pub(crate) enum Requested {
    Keys(BTreeSet<ObjectKey>),
    All,
}

impl Default for Requested {
    fn default() -> Self {
        Self::Keys(BTreeSet::new())
    }
}

impl Trigger {
    /// Creates a trigger without controllers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Requests a reconcile of one object. A key that is not in the controller's cache is ignored.
    pub fn reconcile(&self, key: ObjectKey) {
        self.request(|pending| match pending {
            Requested::Keys(keys) if keys.len() < MAX_PENDING_KEYS => {
                keys.insert(key.clone());
            }
            _ => *pending = Requested::All,
        });
    }

    /// Requests a reconcile of every object.
    pub fn reconcile_all(&self) {
        self.request(|pending| *pending = Requested::All);
    }

    fn request(&self, add: impl Fn(&mut Requested)) {
        for subscriber in lock(&self.subscribers).iter().filter_map(Weak::upgrade) {
            add(&mut lock(&subscriber.pending));
            subscriber.changed.notify_one();
        }
    }

    pub(crate) fn subscribe(&self) -> impl Stream<Item = Requested> + Send + use<> {
        let subscriber = Arc::<Subscriber>::default();
        let mut subscribers = lock(&self.subscribers);
        subscribers.retain(|other| other.strong_count() > 0);
        subscribers.push(Arc::downgrade(&subscriber));

        stream::unfold(subscriber, |subscriber| async move {
            subscriber.changed.notified().await;
            let requested = std::mem::take(&mut *lock(&subscriber.pending));
            Some((requested, subscriber))
        })
    }
}
