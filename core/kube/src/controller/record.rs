//! The state that one reconcile of a cached object leaves for the next.

use super::prune::Foreign;
use crate::{own_writes::OwnWrites, watch::Watches};
use luthier_env::lock;
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

pub(super) struct Record {
    pub(super) writes: Arc<OwnWrites>,
    /// The version of the last write to the status, or 0. Unlike `writes`, it also serves a cache
    /// that is not from the informers of the controller's parts.
    pub(super) status_version: Arc<AtomicU64>,
    pub(super) foreign_children: Foreign,
    /// Whether the last pruning left children, because the owner or a child had changed.
    pub(super) is_pruning_deferred: AtomicBool,
}

impl Record {
    pub(super) fn new(watches: Watches) -> Self {
        Self {
            writes: Arc::new(OwnWrites::new(watches)),
            status_version: Arc::default(),
            foreign_children: Foreign::default(),
            is_pruning_deferred: AtomicBool::new(false),
        }
    }

    /// Returns whether a new record would serve as well: no task of the function can still write,
    /// and the caches show all that it wrote. `cached_version` is that of the object, if it exists.
    pub(super) fn is_spent(&mut self, cached_version: Option<u64>) -> bool {
        Arc::get_mut(&mut self.writes).is_some_and(|writes| writes.are_visible())
            && cached_version.is_none_or(|it| it >= self.status_version.load(Relaxed))
            && lock(&self.foreign_children).is_empty()
            && !self.is_pruning_deferred.load(Relaxed)
    }
}
