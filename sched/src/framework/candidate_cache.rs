//! A cache of preemption candidates.

use super::preemption::Cost;
use crate::{
    Change, NodeId, NodeSet, PodInfo, Snapshot, SnapshotVersion, lru::Lru,
    scheduler::PreemptionCandidate,
};
use std::{collections::BTreeMap, sync::Arc};

/// The victims found on each evaluated node, cached for equivalent pods of equal priority.
#[derive(Debug, Default)]
pub(super) struct CandidateCache {
    entries: Lru<CachedCandidates, 8>,
    changes: Vec<Change>,
    /// Whether a filter reads annotations, so that they distinguish classes of pods.
    pub(super) by_annotations: bool,
}

#[derive(Debug)]
pub(super) struct CachedCandidates {
    template: Arc<PodInfo>,
    synced_to: SnapshotVersion,
    pub(super) nodes: NodeSet,
    /// The candidates among the evaluated `nodes`.
    pub(super) candidates: BTreeMap<NodeId, (Cost, PreemptionCandidate)>,
}

impl CandidateCache {
    pub(super) fn clear(&mut self) {
        self.entries = Lru::default();
    }

    /// Takes the entry for pods like `pod`, without the results that changes have invalidated.
    pub(super) fn take_refreshed(&mut self, pod: &PodInfo, cluster: &Snapshot) -> CachedCandidates {
        let same = |t: &CachedCandidates| {
            t.template.priority == pod.priority
                && t.template.is_equivalent_to(pod)
                && (!self.by_annotations || t.template.annotations == pod.annotations)
        };
        let Some(mut entry) = self.entries.take(same) else {
            return CachedCandidates {
                template: Arc::new(pod.clone()),
                synced_to: cluster.version(),
                nodes: NodeSet::default(),
                candidates: BTreeMap::new(),
            };
        };
        let mut valid = cluster.changes_since(&entry.synced_to, &mut self.changes);
        for change in self.changes.drain(..) {
            match change {
                Change::Placed(_, node) | Change::Left(_, node) => {
                    entry.nodes.remove(node);
                    entry.candidates.remove(&node);
                }
                Change::Nodes | Change::Budgets => valid = false,
                _ => {}
            }
        }
        if !valid {
            entry.nodes.clear();
            entry.candidates.clear();
        }
        entry.synced_to = cluster.version();
        entry
    }

    pub(super) fn put_back(&mut self, entry: CachedCandidates) {
        self.entries.put(entry);
    }
}
