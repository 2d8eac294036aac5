//! A running watch, and the progress of the cache that it fills.

use crate::{collection::Collection, location::Location, sink::Sink};
use kube::Client;
use luthier_env::{Cancel, Check, Task, lock};
use std::{
    fmt,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Acquire},
    },
};

/// The task that fills a cache, or one namespace of it. It is aborted when this value is dropped.
pub(crate) struct Watch {
    /// The path and the selectors.
    pub(crate) subject: String,
    pub(crate) client: Client,
    pub(crate) collection: Collection,
    pub(crate) sink: Arc<dyn Sink>,
    pub(crate) task: Task<()>,
    pub(crate) optional: Arc<AtomicBool>,
    pub(crate) omits_fields: bool,
    /// Cancelled once the server has forbidden a read.
    pub(crate) forbidden: Cancel,
    /// The version up to which the cache has all changes.
    pub(crate) version: Arc<AtomicU64>,
    /// Non-zero while the server is behind a version that it had previously reached.
    pub(crate) lost_version: Arc<AtomicU64>,
    /// The failed check, once an unknown index has been requested.
    pub(crate) unknown_index: OnceLock<Check>,
}

impl Watch {
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Acquire)
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Watch").field(&self.subject).finish()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The watches of an informer factory. It does not keep them running.
#[derive(Clone, Default)]
pub(crate) struct Watches(Arc<Mutex<Vec<Weak<Watch>>>>);

impl Watches {
    pub(crate) fn add(&self, watch: &Arc<Watch>) {
        let mut watches = lock(&self.0);
        watches.retain(|other| other.strong_count() > 0);
        watches.push(Arc::downgrade(watch));
    }

    pub(crate) fn remove(&self, watch: &Arc<Watch>) {
        lock(&self.0).retain(|other| other.as_ptr() != Arc::as_ptr(watch));
    }

    pub(crate) fn running(&self) -> Vec<Arc<Watch>> {
        lock(&self.0).iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the watches of the resource and namespace of `location`, whatever their selectors.
    pub(crate) fn covering(&self, location: &Location) -> Vec<Arc<Watch>> {
        let mut watches = self.running();
        watches.retain(|watch| watch.collection.location.contains(location));
        watches
    }
}
