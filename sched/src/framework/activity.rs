use super::{FilterPlugin, PreFilterResult, Scope, ScorePlugin};
use crate::{Event, NodeId, NodeSet, PodInfo, PodUid, Rejection, Remedy, Snapshot};
use std::sync::{
    Arc, Mutex, PoisonError,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// Which plugin of a scheduler has been called and has not returned: it runs, or it has panicked.
///
/// Clones show the same, on any thread.
#[derive(Clone, Debug, Default)]
pub struct PluginActivity(Arc<Plugins>);

#[derive(Debug, Default)]
struct Plugins {
    names: Mutex<Vec<&'static str>>,
    /// The position in `names`, from 1. 0: none.
    called: AtomicUsize,
}

impl PluginActivity {
    /// The plugin's name. `None` between calls.
    pub fn plugin(&self) -> Option<&'static str> {
        let index = self.0.called.load(Relaxed).checked_sub(1)?;
        let names = self.0.names.lock().unwrap_or_else(PoisonError::into_inner);
        names.get(index).copied()
    }

    pub(super) fn trace<P>(&self, name: &'static str, plugin: P) -> Traced<P> {
        let mut names = self.0.names.lock().unwrap_or_else(PoisonError::into_inner);
        names.push(name);
        let mark = Mark(self.clone(), names.len());
        Traced { plugin, mark }
    }
}

/// A plugin whose calls show in an [`PluginActivity`].
#[derive(Debug)]
pub(super) struct Traced<P> {
    plugin: P,
    mark: Mark,
}

#[derive(Debug)]
struct Mark(PluginActivity, usize);

impl Mark {
    /// A panic leaves the mark set, for whoever catches it.
    #[inline(always)]
    fn during<T>(&self, call: impl FnOnce() -> T) -> T {
        let Self(PluginActivity(plugins), position) = self;
        plugins.called.store(*position, Relaxed);
        let result = call();
        plugins.called.store(0, Relaxed);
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
    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        self.mark.during(|| self.plugin.prepare(pod, cluster))
    }
    fn filter(&mut self, p: &PodInfo, c: &Snapshot, nodes: &mut NodeSet, why: &mut Rejection) {
        self.mark.during(|| self.plugin.filter(p, c, nodes, why));
    }
    fn fits_without(
        &self,
        p: &PodInfo,
        c: &Snapshot,
        node: NodeId,
        gone: &[Arc<PodInfo>],
    ) -> Option<bool> {
        self.mark
            .during(|| self.plugin.fits_without(p, c, node, gone))
    }
    fn remedies(&self, p: &PodInfo, c: &Snapshot, node: NodeId) -> Vec<Remedy> {
        self.mark.during(|| self.plugin.remedies(p, c, node))
    }
    fn reserve(&mut self, pod: &PodInfo, node: NodeId, cluster: &mut Snapshot) {
        self.mark.during(|| self.plugin.reserve(pod, node, cluster));
    }
    fn release(&mut self, pod: &PodUid, node: NodeId, cluster: &mut Snapshot) {
        self.mark.during(|| self.plugin.release(pod, node, cluster));
    }
    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        self.mark.during(|| self.plugin.may_help(pod, event))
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
    fn stands_alone(&self) -> bool {
        self.plugin.stands_alone()
    }
    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> bool {
        self.mark.during(|| self.plugin.prepare(pod, cluster))
    }
    fn score(&mut self, p: &PodInfo, c: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        self.mark.during(|| self.plugin.score(p, c, nodes, out));
    }
    fn normalize(&self, out: &mut [i64]) {
        self.mark.during(|| self.plugin.normalize(out));
    }
}
