//! The next view, made without copying the nodes of its maps.
//!
//! A change to a map that another view shares copies a path of nodes, and so touches the reference
//! count of each neighbour. Therefore two views take turns: the one that was replaced catches up,
//! and becomes the next. Nodes are copied only where a reader still holds it.

use super::{Object, View};
use std::sync::Arc;

/// A change to a key that has been read but not yet published.
#[derive(Debug)]
pub(super) struct PendingChange {
    pub(super) resource: Arc<str>,
    pub(super) key: Arc<str>,
    pub(super) revision: u64,
    pub(super) new: Option<Arc<Object>>,
}

/// The view before the latest one, and the changes between them.
#[derive(Debug)]
pub(super) struct Spare {
    pub(super) view: View,
    pub(super) missed: Vec<PendingChange>,
}

impl PendingChange {
    pub(super) fn put(resource: &str, object: Object) -> Self {
        Self {
            resource: resource.into(),
            key: object.key().clone(),
            revision: object.revision(),
            new: Some(Arc::new(object)),
        }
    }

    /// Changes a view, and returns the object's previous state.
    pub(super) fn apply(&self, view: &mut View) -> Option<Arc<Object>> {
        view.change(&self.resource, &self.key, self.revision, self.new.clone())
    }
}

impl Spare {
    /// Returns a view with the objects of the latest one. Its revision is yet to be set.
    pub(super) fn catch_up(mut self) -> View {
        for change in &self.missed {
            change.apply(&mut self.view);
        }
        self.view
    }
}
