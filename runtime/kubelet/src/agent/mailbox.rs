//! A queue of messages for a receiver that looks for them, and never waits.

use luthier_env::lock;
use std::sync::Mutex;

/// The messages that were sent and not yet taken.
///
/// Each pod has some for all its life, so an empty one holds no memory, unlike a channel.
#[derive(Debug)]
pub(crate) struct Mailbox<T>(Mutex<Vec<T>>);

impl<T> Mailbox<T> {
    pub(crate) fn send(&self, message: T) {
        lock(&self.0).push(message);
    }

    /// Returns the first result of `select` for a message that has not been taken.
    pub(crate) fn find_map<R>(&self, select: impl FnMut(&T) -> Option<R>) -> Option<R> {
        lock(&self.0).iter().find_map(select)
    }

    /// Removes and returns all messages, the oldest first.
    pub(crate) fn take(&self) -> Vec<T> {
        std::mem::take(&mut *lock(&self.0))
    }
}

impl<T> Default for Mailbox<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}
