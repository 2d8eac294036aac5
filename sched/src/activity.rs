//! The record of which plugin is running.

use luthier_env::lock;
use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// A handle that reports which plugin of a scheduler is running or has panicked.
///
/// Clones share their state and can be read from any thread.
#[derive(Clone, Debug, Default)]
pub struct PluginActivity(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    names: Mutex<Vec<&'static str>>,
    /// The 1-based index in `names` of the running plugin, or 0 if none is running.
    running: AtomicUsize,
}

impl PluginActivity {
    /// Returns the name of the plugin whose call has not returned, or `None` between calls.
    pub fn plugin(&self) -> Option<&'static str> {
        let index = self.0.running.load(Relaxed).checked_sub(1)?;
        let names = lock(&self.0.names);
        names.get(index).copied()
    }

    pub(crate) fn trace<P>(&self, name: &'static str, plugin: P) -> Traced<P> {
        let mut names = lock(&self.0.names);
        names.push(name);
        let marker = Marker(self.clone(), names.len());
        Traced { plugin, marker }
    }
}

/// A plugin whose calls are recorded in a [`PluginActivity`].
#[derive(Debug)]
pub(crate) struct Traced<P> {
    pub(crate) plugin: P,
    pub(crate) marker: Marker,
}

#[derive(Debug)]
pub(crate) struct Marker(PluginActivity, usize);

impl Marker {
    /// Marks the plugin as running during `call`. A panic leaves the mark set, so that the code
    /// that catches it can name the plugin.
    #[inline(always)]
    pub(crate) fn during<T>(&self, call: impl FnOnce() -> T) -> T {
        let Self(PluginActivity(plugins), position) = self;
        plugins.running.store(*position, Relaxed);
        let result = call();
        plugins.running.store(0, Relaxed);
        result
    }
}
