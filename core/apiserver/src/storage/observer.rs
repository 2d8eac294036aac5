//! State that other layers derive from stored objects.

use super::{Object, View};
use luthier_env::lock;
use std::{
    fmt,
    sync::{Arc, Mutex},
};

/// A receiver of changes, in the order of the store and before readers see them. Every write waits
/// for its observers. When the cache is loaded, pods come in any order.
pub(crate) trait Observer: Send + Sync {
    fn observes(&self, resource: &str) -> bool;

    fn observe(
        &self,
        resource: &str,
        key: &str,
        old: Option<&Arc<Object>>,
        new: Option<&Arc<Object>>,
    );

    /// Ends a batch with an observed change. The view is the one that readers will get.
    fn settle(&self, _: &View) {}
}

/// A value that is computed from some collections, and again only after one of them changed.
pub(crate) struct Derived<T>(Mutex<Option<Made<T>>>);

struct Made<T> {
    value: Arc<T>,
    /// The generation of the newest view for which the value is known to hold.
    view: u64,
    collections: Vec<u64>,
}

impl<T> Made<T> {
    fn value_for(&mut self, view: &View, resources: &[&str]) -> Option<Arc<T>> {
        if self.view < view.generation()
            && generations(view, resources).ne(self.collections.iter().copied())
        {
            return None;
        }
        self.view = self.view.max(view.generation());
        Some(self.value.clone())
    }
}

fn generations(view: &View, resources: &[&str]) -> impl Iterator<Item = u64> {
    resources
        .iter()
        .map(move |resource| view.collection(resource).generation())
}

impl<T> Derived<T> {
    /// Returns the value for `view` or a later one, if it is already made.
    pub(crate) fn current(&self, view: &View, resources: &[&str]) -> Option<Arc<T>> {
        lock(&self.0).as_mut()?.value_for(view, resources)
    }

    /// Returns the value for `view` or a later one. `make` receives the previous value. `resources`
    /// must be the same in every call.
    pub(crate) fn get(
        &self,
        view: &View,
        resources: &[&str],
        make: impl FnOnce(Option<&T>) -> T,
    ) -> Arc<T> {
        let mut made = lock(&self.0);
        if let Some(value) = made
            .as_mut()
            .and_then(|made| made.value_for(view, resources))
        {
            return value;
        }
        let value = Arc::new(make(made.as_ref().map(|made| &*made.value)));
        *made = Some(Made {
            value: value.clone(),
            view: view.generation(),
            collections: generations(view, resources).collect(),
        });
        value
    }
}

impl<T> Default for Derived<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> fmt::Debug for Derived<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Derived").finish_non_exhaustive()
    }
}
