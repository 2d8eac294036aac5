//! A ledger and what feeds it. All of it can be dropped and built again from the caches, as after a restart.

use super::{Scheduling, calls::Calls};
use crate::{ledger::Ledger, order::Order};
use futures::{
    StreamExt,
    stream::{BoxStream, SelectAll},
};
use luthier_env::{Cancel, Mono};
use luthier_sched::PodInfo;
use std::{
    fmt,
    sync::{Arc, Mutex, PoisonError, Weak},
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};
use tokio::sync::Notify;

/// Something that the ledger is to hear of, and when it does.
pub(super) type News = Box<dyn FnOnce(&mut Ledger, Mono) + Send>;

/// The changes of all kinds, each kind's in their order.
pub(super) type Feed = SelectAll<BoxStream<'static, News>>;

/// After so long at reading, and again at deciding, what has been decided is carried out.
const SLICE: Duration = Duration::from_millis(50);

/// Says that a session has work.
#[derive(Debug, Default)]
pub(super) struct Bell(Notify);

impl Bell {
    pub(super) async fn rung(&self) {
        self.0.notified().await;
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// A call's part in [`Scheduling::MAX_CALLS_IN_FLIGHT`], from when it is counted until this is dropped.
pub(super) struct InFlight {
    all: Weak<()>,
    counted: Option<Arc<()>>,
}

impl InFlight {
    pub(super) fn count(&mut self) {
        self.counted = self.all.upgrade();
    }
}

pub(super) struct Session {
    pub(super) ledger: Ledger,
    /// Ends its calls.
    pub(super) over: Cancel,
    feed: Feed,
    /// Of calls that have ended: one each at most.
    results: Arc<Mutex<Vec<News>>>,
    /// Each call that is on its way holds a clone.
    in_flight: Arc<()>,
    calls: Arc<Calls>,
    bell: Waker,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ledger.fmt(f)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.over.cancel();
    }
}

impl Session {
    pub(super) fn new(calls: Arc<Calls>, bell: Arc<Bell>) -> Self {
        Self {
            ledger: Ledger::new(&calls.profiles),
            over: Cancel::new(),
            feed: calls.caches.feed(),
            results: Arc::default(),
            in_flight: Arc::default(),
            calls,
            bell: bell.into(),
        }
    }

    /// Tells the ledger what has happened, and has it decide what it can. Rings the bell if work is left.
    pub(super) fn work(&mut self) -> Vec<Order> {
        if self.ledger.is_deciding() {
            self.bell.wake_by_ref();
        } else {
            self.read();
        }
        let Calls { env, caches, .. } = &*self.calls;
        let peers = |pod: &PodInfo| {
            let object = caches.pod(pod);
            object
                .map(|o| caches.workloads.peers(&o))
                .unwrap_or_default()
        };
        let until = env.now() + SLICE;
        let room =
            Scheduling::MAX_CALLS_IN_FLIGHT.saturating_sub(Arc::strong_count(&self.in_flight) - 1);
        while (self.ledger.orders.len() < room || self.ledger.is_deciding())
            && !self.over.is_cancelled()
            && self.ledger.step(env.now(), peers)
        {
            if env.now() > until {
                self.bell.wake_by_ref();
                break;
            }
        }
        self.ledger.count();
        self.ledger.orders.drain(..).collect()
    }

    fn read(&mut self) {
        let env = &self.calls.env;
        let mut tell = |news: News| {
            self.ledger.progress().step(None);
            news(&mut self.ledger, env.now());
        };
        // Counted first and told last, so that what a call has written is known before its end is
        let results = || self.results.lock().unwrap_or_else(PoisonError::into_inner);
        let ended = results().len();
        let until = env.now() + SLICE;
        while let Poll::Ready(Some(news)) = self
            .feed
            .poll_next_unpin(&mut Context::from_waker(&self.bell))
        {
            tell(news);
            if env.now() > until {
                return self.bell.wake_by_ref();
            }
        }
        let ended: Vec<_> = results().drain(..ended).collect();
        ended.into_iter().for_each(tell);
    }

    pub(super) fn carry_out(&self, order: Order) -> impl Future<Output = ()> + use<> {
        let (calls, results, over) = (self.calls.clone(), self.results.clone(), self.over.clone());
        let mut in_flight = InFlight {
            all: Arc::downgrade(&self.in_flight),
            counted: None,
        };
        match &order {
            // A volume may take minutes, in which others are placed
            Order::Bind(a) if !a.provisions.is_empty() => self.bell.wake_by_ref(),
            _ => in_flight.count(),
        }
        async move {
            luthier_env::select! {
                () = over.cancelled() => {}
                news = Box::pin(calls.carry_out(order, &mut in_flight)) => {
                    results.lock().unwrap_or_else(PoisonError::into_inner).extend(news);
                }
            }
        }
    }
}
