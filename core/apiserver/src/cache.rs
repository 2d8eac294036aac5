//! The watch cache: all objects at the latest revision, and a log of recent changes for watchers.
//!
//! One task watches the store and publishes a [`View`] forevery batch of commits. Lists and watches
//! read views and logs, and read only what they return. A watcher is a position in the log of its
//! resource, not a queue: a slow one falls behind until its position is dropped, and does not delay
//! the others.

mod follow;
mod legacy;
mod log;
mod object;
mod rewind;
mod view;

pub use log::{Change, Lagged, Scope, Watcher};
pub use object::{Object, check_selectable, encode};
pub use view::{Collection, View};

pub(crate) use follow::{follow, object};
pub(crate) use legacy::fill_required_times;

use log::Log;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};
use tokio::sync::Notify;

/// The latest view and the change logs, shared by all requests.
#[derive(Debug, Default)]
pub struct Cache {
    state: Mutex<State>,
    moved: Notify,
}

#[derive(Debug, Default)]
struct State {
    view: View,
    logs: BTreeMap<Arc<str>, Log>,
    /// Watches can begin at this revision or later.
    floor: u64,
    /// The newest change that was in a log which has since been removed.
    removed: u64,
    /// The size of all logs.
    logged_bytes: usize,
}

impl Cache {
    /// Returns a snapshot of all objects. This is cheap.
    pub fn view(&self) -> View {
        self.lock().view.clone()
    }

    /// Waits until the cache has applied every change up to `revision`.
    pub async fn reached(&self, revision: u64) -> View {
        loop {
            let moved = self.moved.notified();
            let mut moved = std::pin::pin!(moved);
            moved.as_mut().enable();
            let view = self.view();
            if view.revision() >= revision {
                return view;
            }
            moved.await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
