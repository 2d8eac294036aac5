//! Tracks which plugin is running.

use super::{FilterPlugin, PreFilterResult, Scope, ScorePlugin};
use crate::{Event, NodeId, NodeSet, PodInfo, PodUid, Rejection, Remedy, Snapshot};
use std::sync::{
    Arc, Mutex, PoisonError,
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
        let names = self.0.names.lock().unwrap_or_else(PoisonError::into_inner);
        names.get(index).copied()
    }

    pub(super) fn trace<P>(&self, name: &'static str, plugin: P) -> Traced<P> {
        let mut names = self.0.names.lock().unwrap_or_else(PoisonError::into_inner);
        names.push(name);
        let marker = Marker(self.clone(), names.len());
        Traced { plugin, marker }
    }
}

/// A plugin whose calls are recorded in a [`PluginActivity`].
#[derive(Debug)]
pub(super) struct Traced<P> {
    plugin: P,
    marker: Marker,
}

#[derive(Debug)]
struct Marker(PluginActivity, usize);

impl Marker {
    /// Marks the plugin as running during `call`. A panic leaves the mark set, so that the code
    /// that catches it can name the plugin.
    #[inline(always)]
    fn during<T>(&self, call: impl FnOnce() -> T) -> T {
        let Self(PluginActivity(plugins), position) = self;
        plugins.running.store(*position, Relaxed);
        let result = call();
        plugins.running.store(0, Relaxed);
        result
    }
}

#[deny(clippy::missing_trait_methods)]
impl<P: FilterPlugin> FilterPlugin for Traced<P> {
    fn name(&self) -> &'static str {
        self.plugin.name()
    }
    fn scope(&self) -> Scope {
        self.plugin.scope()
    }
    fn reads_annotations(&self) -> bool {
        self.plugin.reads_annotations()
    }
    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        self.marker.during(|| self.plugin.prepare(pod, cluster))
    }
    fn filter(&mut self, p: &PodInfo, c: &Snapshot, nodes: &mut NodeSet, why: &mut Rejection) {
        self.marker.during(|| self.plugin.filter(p, c, nodes, why));
    }
    fn fits_without(
        &self,
        p: &PodInfo,
        c: &Snapshot,
        node: NodeId,
        removed: &[Arc<PodInfo>],
    ) -> Option<bool> {
        self.marker
            .during(|| self.plugin.fits_without(p, c, node, removed))
    }
    fn remedies(&self, p: &PodInfo, c: &Snapshot, node: NodeId) -> Vec<Remedy> {
        self.marker.during(|| self.plugin.remedies(p, c, node))
    }
    fn reserve(&mut self, pod: &PodInfo, node: NodeId, cluster: &mut Snapshot) {
        self.marker
            .during(|| self.plugin.reserve(pod, node, cluster));
    }
    fn release(&mut self, pod: &PodUid, node: NodeId, cluster: &mut Snapshot) {
        self.marker
            .during(|| self.plugin.release(pod, node, cluster));
    }
    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        self.marker.during(|| self.plugin.may_help(pod, event))
    }
}

#[deny(clippy::missing_trait_methods)]
impl<P: ScorePlugin> ScorePlugin for Traced<P> {
    fn name(&self) -> &'static str {
        self.plugin.name()
    }
    fn scope(&self) -> Scope {
        self.plugin.scope()
    }
    fn reads_annotations(&self) -> bool {
        self.plugin.reads_annotations()
    }
    fn stands_alone(&self) -> bool {
        self.plugin.stands_alone()
    }
    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> bool {
        self.marker.during(|| self.plugin.prepare(pod, cluster))
    }
    fn score(&mut self, p: &PodInfo, c: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        self.marker.during(|| self.plugin.score(p, c, nodes, out));
    }
    fn normalize(&self, out: &mut [i64]) {
        self.marker.during(|| self.plugin.normalize(out));
    }
}
