//! A value that one task changes and others follow.

use luthier_env::lock;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::Notify;

/// A shared value with a way to wait for its next change. Clones share it.
#[derive(Clone, Debug)]
pub struct Latest<T>(Arc<(Mutex<T>, Notify)>);

impl<T: Clone + PartialEq> Latest<T> {
    /// Starts with `value`.
    pub fn new(value: T) -> Self {
        Self(Arc::new((Mutex::new(value), Notify::new())))
    }

    /// Returns the current value.
    pub fn get(&self) -> T {
        self.lock().clone()
    }

    /// Replaces the value, and wakes those that wait for a change.
    pub fn set(&self, value: T) {
        *self.lock() = value;
        self.0.1.notify_waiters();
    }

    /// Waits until the value differs from `known`, and returns it.
    pub async fn other_than(&self, known: &T) -> T {
        loop {
            let changed = self.0.1.notified();
            let value = self.get();
            if value != *known {
                return value;
            }
            changed.await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, T> {
        lock(&self.0.0)
    }
}
