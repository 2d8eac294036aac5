//! Runs of a program that all pulls with the same question share.

use super::Fault;
use futures::future::{BoxFuture, FutureExt, Shared};
use luthier_env::{Cancel, Env, MonotonicTime, lock};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

/// The calls that run, or whose result is still fresh, by key.
pub(super) struct Calls<T> {
    all: Mutex<BTreeMap<String, Call<T>>>,
    cancel: Cancel,
}

/// A task that runs to its end whether or not anyone waits for it.
#[derive(Clone)]
pub(super) struct Call<T> {
    pub(super) started: MonotonicTime,
    expires: Arc<OnceLock<MonotonicTime>>,
    result: Shared<BoxFuture<'static, Result<T, Fault>>>,
}

impl<T> Default for Calls<T> {
    fn default() -> Self {
        Self {
            all: Mutex::default(),
            cancel: Cancel::new(),
        }
    }
}

impl<T: Clone + Send + Sync + 'static> Calls<T> {
    /// Returns the call of `key`, or starts `work`, whose result then stays fresh for `keep`.
    pub(super) fn join(
        &self,
        env: &Env,
        key: String,
        keep: Duration,
        work: impl Future<Output = Result<T, Fault>> + Send + 'static,
    ) -> Call<T> {
        let now = env.now();
        let mut all = lock(&self.all);
        all.retain(|_, call| call.expires.get().is_none_or(|expires| *expires > now));
        if let Some(call) = all.get(&key) {
            return call.clone();
        }

        let interrupted = || Fault::new("the search for credentials was interrupted", "");
        let expires = Arc::<OnceLock<_>>::default();
        let cancelled = self.cancel.cancelled();
        let clock = env.clone();
        let slot = expires.clone();
        let task = env.spawn("get registry credentials", async move {
            let result = luthier_env::select! {
                result = work => result,
                () = cancelled => Err(interrupted()),
            };
            slot.get_or_init(|| clock.now() + keep);
            result
        });

        let result = task.map(move |ended| ended.unwrap_or_else(|_| Err(interrupted())));
        let call = Call {
            started: now,
            expires,
            result: result.boxed().shared(),
        };
        all.insert(key, call.clone());
        call
    }

    /// Ends all calls, and waits until their programs are killed.
    pub(super) async fn cancel(self) {
        self.cancel.cancel();
        let all = std::mem::take(&mut *lock(&self.all));
        for call in all.into_values() {
            let _ = call.result().await;
        }
    }
}

impl<T: Clone> Call<T> {
    pub(super) async fn result(&self) -> Result<T, Fault> {
        self.result.clone().await
    }
}
