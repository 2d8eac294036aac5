//! Tracks which plugin is running.

use super::{FilterPlugin, PreFilterResult, Scope, ScorePlugin};
use crate::{
    Event, NodeId, NodeSet, PodInfo, PodUid, Rejection, Remedy, Snapshot, activity::Traced,
};
use std::sync::Arc;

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
