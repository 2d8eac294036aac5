//! Locks by key, which runtimes and the kubelet share.

use luthier_env::lock;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// One asynchronous lock for each key. A lock takes memory only while it is held or awaited.
#[derive(Debug, Default)]
pub struct KeyedLocks(Mutex<BTreeMap<String, Weak<AsyncMutex<()>>>>);

impl KeyedLocks {
    /// Waits for the lock of `key`. The guard can move into blocking work, which outlives a
    /// dropped future.
    pub async fn acquire(&self, key: &str) -> OwnedMutexGuard<()> {
        let mutex = {
            let mut all = lock(&self.0);
            all.retain(|_, mutex| mutex.strong_count() > 0);
            all.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
                let mutex = Arc::default();
                all.insert(key.to_owned(), Arc::downgrade(&mutex));
                mutex
            })
        };
        mutex.lock_owned().await
    }
}
