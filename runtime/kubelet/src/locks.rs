//! Locks that the agent's parts share.

pub(crate) use luthier_runtime::KeyedLocks;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, ignoring poison: no critical section here leaves its data half-changed.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
