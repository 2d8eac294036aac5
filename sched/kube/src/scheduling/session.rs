//! A scheduler cache and its inputs. A session can be dropped and rebuilt from the informer caches,
//! as after a restart.

use super::{Scheduling, executor::Executor};
use crate::{action::Action, cache::SchedulerCache, informer_caches::InformerCaches};
use futures::{
    StreamExt,
    stream::{BoxStream, SelectAll},
};
use luthier_core::Delta;
use luthier_env::{Cancel, MonotonicTime, TimeSlice, lock};
use luthier_kube::Objects;
use luthier_sched::PodInfo;
use std::{
    fmt,
    sync::{Arc, Mutex, Weak},
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};
use tokio::sync::Notify;
use tracing::Instrument;

/// An update of the scheduler cache, which is called with the current time.
pub(super) type CacheUpdate = Box<dyn FnOnce(&mut SchedulerCache, MonotonicTime) + Send>;

/// The merged updates of all kinds. Each kind's updates keep their order.
pub(super) type UpdateStream = SelectAll<BoxStream<'static, CacheUpdate>>;

/// Maximum time spent on applying updates, and again on deciding, before actions are executed.
const TIME_SLICE: Duration = Duration::from_millis(50);
/// The same before the cache has synced. There is no action to execute yet, and on a busy runtime
/// each slice waits for its turn.
const SYNC_TIME_SLICE: Duration = Duration::from_secs(1);

/// A signal that a session has work to do.
#[derive(Debug, Default)]
pub(super) struct Wakeup(Notify);

impl Wakeup {
    pub(super) async fn notified(&self) {
        self.0.notified().await;
    }
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// A call's slot in [`Scheduling::MAX_CALLS_IN_FLIGHT`], held from `count` until it is dropped.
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
    pub(super) cache: SchedulerCache,
    /// Cancels the session's calls.
    pub(super) shutdown: Cancel,
    updates: UpdateStream,
    /// The results of completed calls, at most one per call.
    results: Arc<Mutex<Vec<CacheUpdate>>>,
    /// Each call in flight holds a clone.
    in_flight: Arc<()>,
    executor: Arc<Executor>,
    wakeup: Waker,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cache.fmt(f)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

impl Session {
    pub(super) fn new(executor: Arc<Executor>, wakeup: Arc<Wakeup>) -> Self {
        Self {
            cache: SchedulerCache::new(&executor.profiles),
            shutdown: Cancel::new(),
            updates: executor.caches.subscribe(),
            results: Arc::default(),
            in_flight: Arc::default(),
            executor,
            wakeup: wakeup.into(),
        }
    }

    /// Applies pending updates, runs scheduling steps and returns the resulting actions. Signals
    /// the wakeup if work remains.
    pub(super) fn work(&mut self) -> Vec<Action> {
        if self.cache.is_deciding() {
            self.wakeup.wake_by_ref();
        } else {
            self.apply_updates();
        }
        let Executor { env, caches, .. } = &*self.executor;
        let peers_of = caches.workloads.batch_peers();
        let peers = |pod: &PodInfo| caches.pod(pod).map(&peers_of).unwrap_or_default();
        let slice = TimeSlice::start(env);
        let free_slots =
            Scheduling::MAX_CALLS_IN_FLIGHT.saturating_sub(Arc::strong_count(&self.in_flight) - 1);
        while (self.cache.actions.len() < free_slots || self.cache.is_deciding())
            && !self.shutdown.is_cancelled()
            && self.cache.step(env.now(), peers)
        {
            if slice.is_over(env, TIME_SLICE) {
                self.wakeup.wake_by_ref();
                break;
            }
        }
        self.cache.update_gauges();
        self.cache.actions.drain(..).collect()
    }

    /// Applies informer updates and call results to the cache, for at most one time slice.
    fn apply_updates(&mut self) {
        let env = &self.executor.env;
        let mut apply = |update: CacheUpdate| {
            self.cache.progress().step(None);
            update(&mut self.cache, env.now());
            self.cache.is_synced()
        };
        // Results are counted first and applied last, so that the cache sees a call's writes before
        // its completion.
        let results = || lock(&self.results);
        let completed = results().len();
        let slice = TimeSlice::start(env);
        while let Poll::Ready(Some(update)) = self
            .updates
            .poll_next_unpin(&mut Context::from_waker(&self.wakeup))
        {
            let is_synced = apply(update);
            let length = if is_synced {
                TIME_SLICE
            } else {
                SYNC_TIME_SLICE
            };
            if slice.is_over(env, length) {
                return self.wakeup.wake_by_ref();
            }
        }
        let completed: Vec<_> = results().drain(..completed).collect();
        for update in completed {
            apply(update);
        }
    }

    pub(super) fn execute(&self, action: Action) -> impl Future<Output = ()> + use<> {
        let (executor, results, shutdown) = (
            self.executor.clone(),
            self.results.clone(),
            self.shutdown.clone(),
        );
        let mut in_flight = InFlight {
            all: Arc::downgrade(&self.in_flight),
            counted: None,
        };
        match &action {
            // Volumes and devices may take minutes, and must not block other pods.
            Action::Bind(a) if !a.provisions.is_empty() || a.has_binding_conditions() => {
                self.wakeup.wake_by_ref();
            }
            _ => in_flight.count(),
        }
        async move {
            let span = action.span();
            span.in_scope(|| action.log());
            luthier_env::select! {
                () = shutdown.cancelled() => {}
                update = Box::pin(executor.execute(action, &mut in_flight).instrument(span)) => {
                    lock(&results).extend(update);
                }
            }
        }
    }
}

impl InformerCaches {
    /// Returns a stream of all existing objects, followed by each change.
    pub(super) fn subscribe(&self) -> UpdateStream {
        let informers = &self.informers;
        let kinds = [
            updates(&self.nodes, SchedulerCache::node_changed),
            updates(&informers.all(), SchedulerCache::namespace_changed),
            updates(&informers.all(), SchedulerCache::budget_changed),
            updates(&self.claims, SchedulerCache::claim_changed),
            updates(&self.volumes, SchedulerCache::volume_changed),
            updates(&informers.all(), SchedulerCache::class_changed),
            updates(&informers.all(), SchedulerCache::pool_changed),
            updates(&informers.all(), SchedulerCache::driver_changed),
            updates(&informers.all(), SchedulerCache::attachment_changed),
            updates(&informers.all(), SchedulerCache::node_drivers_changed),
            updates(&self.devices.classes, SchedulerCache::device_class_changed),
            updates(&self.devices.slices, SchedulerCache::device_slice_changed),
            updates(&self.devices.claims, SchedulerCache::device_claim_changed),
            updates(&self.pods, SchedulerCache::pod_changed),
        ];
        let groups = self
            .groups
            .iter()
            .map(|groups| updates(groups, SchedulerCache::group_changed));
        kinds.into_iter().chain(groups).collect()
    }
}

fn updates<T: Send + Sync + 'static>(
    objects: &Objects<T>,
    apply: fn(&mut SchedulerCache, MonotonicTime, Delta<T>),
) -> BoxStream<'static, CacheUpdate> {
    let updates =
        move |delta| -> CacheUpdate { Box::new(move |cache, now| apply(cache, now, delta)) };
    objects.subscribe().map(updates).boxed()
}
