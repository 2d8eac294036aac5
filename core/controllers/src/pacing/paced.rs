//! The wrapper that measures a controller's backlog, and pauses its costly keys during one.

use super::{Shared, URGENT_PRIORITY};
use crate::time::debounce;
use luthier_core::{ControlLoop, Ctx, Next, Retry, Sources};
use luthier_env::{MonotonicTime, lock};
use luthier_macros::async_impl;
use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

/// The pause after a reconcile, as a multiple of the time for which it computed.
const PAUSE_PER_COMPUTATION: u32 = 20;
/// A shorter pause would save less than its requeue costs.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Paced<C: ControlLoop> {
    controller: C,
    shared: Arc<Shared>,
    /// The time of the first reconcile. Until then, keys waited for caches and not for a worker.
    started_at: OnceLock<MonotonicTime>,
    /// The end of each pause.
    pauses: Mutex<BTreeMap<C::Key, MonotonicTime>>,
}

impl<C: ControlLoop> Paced<C> {
    pub(crate) fn new(controller: C, shared: Arc<Shared>) -> Self {
        Self {
            controller,
            shared,
            started_at: OnceLock::new(),
            pauses: Mutex::default(),
        }
    }

    fn pause_end(&self, key: &C::Key, now: MonotonicTime) -> Option<MonotonicTime> {
        let end = *lock(&self.pauses).get(key)?;
        (now < end && self.priority(key) < URGENT_PRIORITY).then_some(end)
    }

    fn record_computation(&self, key: &C::Key, time: Duration, now: MonotonicTime) {
        let mut backlog = lock(&self.shared.backlog);
        backlog.record_computation(time, now);

        let pause = MAX_PAUSE.min(time * PAUSE_PER_COMPUTATION);
        if pause >= MIN_PAUSE && backlog.wait(now).is_some() {
            let mut pauses = lock(&self.pauses);
            pauses.retain(|_, end| now < *end);
            pauses.insert(key.clone(), backlog.expires_at().min(now + pause));
        }
    }
}

#[async_impl]
impl<C: ControlLoop> ControlLoop for Paced<C> {
    type Key = C::Key;
    type Error = C::Error;

    fn name(&self) -> &'static str {
        self.controller.name()
    }

    fn sources(&self, sources: &mut Sources<C::Key>) {
        self.controller.sources(sources);
    }

    async fn reconcile(&self, cx: &Ctx, key: &C::Key) -> Result<Next, C::Error> {
        let now = cx.env.now();
        let uptime = now - *self.started_at.get_or_init(|| now);
        lock(&self.shared.backlog).record_wait(cx.waited.min(uptime), now);

        if let Some(end) = self.pause_end(key, now).filter(|_| cx.attempt == 0) {
            // An event cuts a requeue delay short. A burst of them should ask only once more.
            debounce(cx).await;
            return Ok(Next::After(end - cx.env.now()));
        }

        let mut work = self.controller.reconcile(cx, key);
        let mut computed = Duration::ZERO;
        let timed = poll_fn(|task| {
            let polled_at = cx.env.now();
            let state = work.as_mut().poll(task);
            computed += cx.env.now() - polled_at;
            state
        });
        let next = timed.await;
        self.record_computation(key, computed, cx.env.now());
        next
    }

    fn on_error(&self, key: &C::Key, error: &C::Error) -> Retry {
        self.controller.on_error(key, error)
    }

    fn priority(&self, key: &C::Key) -> i32 {
        self.controller.priority(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::convert::Infallible;

    /// A controller whose keys are their own priorities.
    #[derive(Debug)]
    struct Idle;

    #[async_impl]
    impl ControlLoop for Idle {
        type Key = i32;
        type Error = Infallible;

        fn name(&self) -> &'static str {
            "idle"
        }

        fn sources(&self, _: &mut Sources<i32>) {}

        async fn reconcile(&self, _: &Ctx, _: &i32) -> Result<Next, Infallible> {
            Ok(Next::Done)
        }

        fn priority(&self, key: &i32) -> i32 {
            *key
        }
    }

    #[test]
    fn costly_key_pauses_only_under_a_backlog_and_unless_it_is_urgent() {
        let now = MonotonicTime(Duration::from_secs(9));
        for (key, waited, computed, expected) in [
            (0, 0, 10, None),
            (0, 900, 0, None),
            (0, 900, 10, Some(200)),
            (0, 900, 40, Some(500)),
            (URGENT_PRIORITY, 900, 10, None),
        ] {
            let paced = Paced::new(Idle, Arc::default());
            lock(&paced.shared.backlog).record_wait(Duration::from_millis(waited), now);
            paced.record_computation(&key, Duration::from_millis(computed), now);

            let pause = paced.pause_end(&key, now).map(|end| end - now);
            assert_eq!(pause, expected.map(Duration::from_millis));
        }
    }
}
