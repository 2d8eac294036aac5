//! The watch cache: all objects at the latest revision, and a log of recent changes for watchers.
//!
//! One task watches the store and publishes a [`View`] for every batch of commits. Lists and watches
//! read views and logs, and read only what they return. A watcher is a position in the log of its
//! resource, not a queue: a slow one falls behind until its position is dropped, and does not delay
//! the others.

mod delta;
mod draft;
mod fields;
mod follow;
mod index;
mod layout;
mod legacy;
mod log;
mod object;
mod quiet;
mod rewind;
mod scan;
mod version;
mod view;

pub use fields::check_selectable;
pub(crate) use fields::stored_field;
pub(crate) use legacy::fill_required_times;
pub use log::{Change, Lagged, Scope, Watcher};
pub(crate) use object::Encoded;
pub use object::{Object, encode};
pub use view::{Collection, View};

use draft::Spare;
use log::{Log, Unpacked};
use luthier_env::lock;
use quiet::Quiet;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock},
};
use tokio::sync::oneshot;

/// The latest view and the change logs, shared by all requests.
#[derive(Debug, Default)]
pub struct Cache {
    state: Mutex<State>,
    /// The view in `state`, for readers that need no log.
    latest: RwLock<View>,
    waiters: Mutex<Waiters>,
}

#[derive(Debug, Default)]
struct State {
    view: View,
    /// `None` unless a batch of the store's watch was the last change to `view`.
    spare: Option<Spare>,
    logs: BTreeMap<Arc<str>, Log>,
    /// The logs begin at this revision.
    floor: u64,
    /// The history of the changes up to `floor`, if that is the revision of the first load.
    quiet: Option<Quiet>,
    /// The newest change that was in a log which has since been removed.
    removed: u64,
    /// The size of all logs.
    logged_bytes: usize,
    unpacked: Unpacked,
}

#[derive(Debug, Default)]
struct Waiters {
    /// By revision and number. They receive no view, which would keep the spare one shared.
    all: BTreeMap<(u64, u64), oneshot::Sender<()>>,
    count: u64,
}

/// An entry of [`Waiters`], which is removed when this is dropped.
struct Waiting<'a>(&'a Cache, (u64, u64));

impl Cache {
    /// Returns a snapshot of all objects. This copies one pointer.
    pub fn view(&self) -> View {
        self.latest
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Waits until the cache has applied every change up to `revision`.
    pub async fn reached(&self, revision: u64) -> View {
        // A restored store can take the cache back before the waiter runs.
        loop {
            let (receiver, _waiting) = {
                let mut waiters = lock(&self.waiters);
                let view = self.view();
                if view.revision() >= revision {
                    return view;
                }
                let (sender, receiver) = oneshot::channel();
                waiters.count += 1;
                let place = (revision, waiters.count);
                waiters.all.insert(place, sender);
                (receiver, Waiting(self, place))
            };
            receiver.await.expect("a sender is removed only to send");
        }
    }

    /// Changes the view and the logs at once, and wakes those who wait for the new revision.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.lock();
        change(&mut state);
        let revision = state.view.revision();
        let mut latest = self.latest.write().unwrap_or_else(PoisonError::into_inner);
        // It is freed outside of the locks.
        let _previous = std::mem::replace(&mut *latest, state.view.clone());
        drop((latest, state));
        let mut waiters = lock(&self.waiters);
        let later = waiters.all.split_off(&(revision + 1, 0));
        let reached = std::mem::replace(&mut waiters.all, later);
        drop(waiters);
        for sender in reached.into_values() {
            let _ = sender.send(());
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        lock(&self.0.waiters).all.remove(&self.1);
    }
}
