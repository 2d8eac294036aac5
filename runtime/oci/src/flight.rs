//! Work that runs once for all the pulls that need it at the same time.

use crate::{error::ImageResult, registry::Scope};
use futures::future::{AbortHandle, BoxFuture, FutureExt, Shared, abortable};
use luthier_env::{Env, TaskError, lock};
use luthier_runtime::Progress;
use std::{
    pin::pin,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// The flights that some pull is waiting for, by key.
pub(crate) struct Flights<K, T>(Mutex<Vec<(K, Weak<Flight<T>>)>>);

/// A task whose result any number of pulls await. Dropping the last handle cancels it.
pub(crate) struct Flight<T> {
    /// The repository and credentials with which it runs.
    pub(crate) scope: Scope,
    meter: Meter,
    failed: Arc<AtomicBool>,
    result: Shared<BoxFuture<'static, ImageResult<T>>>,
    abort: AbortHandle,
}

/// The latest progress of a flight.
#[derive(Clone, Default)]
pub(crate) struct Meter(Arc<Mutex<Progress>>);

impl<K, T> Default for Flights<K, T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: PartialEq, T> Flights<K, T> {
    /// Returns the flight of `key`. Starts one if there is none, or if it has failed.
    pub(crate) fn join(
        &self,
        key: K,
        start: impl FnOnce() -> ImageResult<Flight<T>>,
    ) -> ImageResult<Arc<Flight<T>>> {
        let mut all = lock(&self.0);
        all.retain(|(_, flight)| flight.strong_count() > 0);

        let running = (all.iter().filter(|(other, _)| *other == key))
            .filter_map(|(_, flight)| flight.upgrade())
            .find(|flight| !flight.failed.load(Relaxed));
        if let Some(running) = running {
            return Ok(running);
        }

        let new = Arc::new(start()?);
        all.push((key, Arc::downgrade(&new)));
        Ok(new)
    }
}

impl<T: Clone + Send + Sync + 'static> Flight<T> {
    pub(crate) fn start<F>(
        env: &Env,
        name: &'static str,
        scope: Scope,
        work: impl FnOnce(Meter) -> F,
    ) -> Self
    where
        F: Future<Output = ImageResult<T>> + Send + 'static,
    {
        let meter = Meter::default();
        let failed = Arc::<AtomicBool>::default();
        let flag = failed.clone();
        let work = work(meter.clone()).inspect(move |result| flag.store(result.is_err(), Relaxed));

        let (work, abort) = abortable(work);
        let task = env.spawn(name, work);
        let result = async move { task.await?.map_err(|_| TaskError)? };
        Self {
            scope,
            meter,
            failed,
            result: result.boxed().shared(),
            abort,
        }
    }

    pub(crate) fn progress(&self) -> Progress {
        *lock(&self.meter.0)
    }

    pub(crate) async fn result(&self) -> ImageResult<T> {
        self.result.clone().await
    }
}

impl<T> Drop for Flight<T> {
    fn drop(&mut self) {
        self.abort.abort();
    }
}

impl Meter {
    pub(crate) fn set(&self, progress: Progress) {
        *lock(&self.0) = progress;
    }
}

/// Awaits `work`, and calls `report` at intervals and at the end.
pub(crate) async fn reporting<T>(env: &Env, work: impl Future<Output = T>, report: impl Fn()) -> T {
    let mut work = pin!(work);
    loop {
        let outcome = env.timeout(PROGRESS_INTERVAL, &mut work).await;
        report();
        if let Ok(result) = outcome {
            return result;
        }
    }
}
