//! The time for which a deleted pod without a node stays visible as terminating.
//!
//! Such a pod is marked and then removed, in two writes. envtest has no kubelet, so every pod goes
//! this way, and suites rely on their controller reading the mark from its cache in between.
//! kube-apiserver is slow enough for that, and Luthier is not.

use async_trait::async_trait;
use luthier_env::{Env, MonotonicTime};
use luthier_store::{Op, Result, Store, StoreWrapper, Txn, TxnResponse};
use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

const POD_KEY_PREFIX: &[u8] = b"/registry/core/pods/";
const REMOVAL_DELAY: Duration = Duration::from_millis(50);
/// Removals that follow each other within this time, as those of a collection do, share one delay.
const SERIES_GAP: Duration = Duration::from_millis(10);

/// A store that delays the removal of a pod.
#[derive(Debug)]
pub(super) struct DelayedPodRemoval {
    env: Env,
    inner: Arc<dyn Store>,
    /// The time until which a removal continues the current series.
    series_end: Mutex<MonotonicTime>,
}

impl DelayedPodRemoval {
    pub(super) fn new(env: Env, inner: Arc<dyn Store>) -> Self {
        Self {
            env,
            inner,
            series_end: Mutex::default(),
        }
    }

    fn series_end(&self) -> MutexGuard<'_, MonotonicTime> {
        self.series_end
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl StoreWrapper for DelayedPodRemoval {
    fn inner(&self) -> &dyn Store {
        &*self.inner
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        if !txn.then.iter().any(removes_pod) {
            return self.inner.txn(txn).await;
        }
        let series_end = *self.series_end();
        if self.env.now() >= series_end {
            self.env.sleep(REMOVAL_DELAY).await;
        }
        let response = self.inner.txn(txn).await;
        *self.series_end() = self.env.now() + SERIES_GAP;
        response
    }
}

fn removes_pod(op: &Op) -> bool {
    matches!(op, Op::Delete(delete) if delete.keys.start().starts_with(POD_KEY_PREFIX))
}
