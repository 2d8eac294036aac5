use super::preemption::{Cost, PreemptionCandidate};
use crate::{Change, NodeId, NodeSet, PodInfo, Snapshot, SnapshotVersion, lru::Lru};
use std::{collections::BTreeMap, sync::Arc};

/// For pods that ask for the same and are as important, whom it takes to make room for one on each node that was tried.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    kept: Lru<Tried, 8>,
    changes: Vec<Change>,
}

#[derive(Debug)]
pub(super) struct Tried {
    like: Arc<PodInfo>,
    at: SnapshotVersion,
    pub(super) nodes: NodeSet,
    /// Of those of them on which room can be made.
    pub(super) rooms: BTreeMap<NodeId, (Cost, PreemptionCandidate)>,
}

impl Attempts {
    /// What is known for such a pod, up to date.
    pub(super) fn recall(&mut self, pod: &PodInfo, cluster: &Snapshot) -> Tried {
        let same = |t: &Tried| t.like.priority == pod.priority && t.like.is_equivalent_to(pod);
        let Some(mut tried) = self.kept.take(same) else {
            return Tried {
                like: Arc::new(pod.clone()),
                at: cluster.version(),
                nodes: NodeSet::default(),
                rooms: BTreeMap::new(),
            };
        };
        let mut known = cluster.changes_since(&tried.at, &mut self.changes);
        for change in self.changes.drain(..) {
            match change {
                Change::Placed(_, node) | Change::Left(_, node) => {
                    tried.nodes.remove(node);
                    tried.rooms.remove(&node);
                }
                Change::Nodes | Change::Budgets => known = false,
                _ => {}
            }
        }
        if !known {
            tried.nodes.clear();
            tried.rooms.clear();
        }
        tried.at = cluster.version();
        tried
    }

    pub(super) fn keep(&mut self, tried: Tried) {
        self.kept.put(tried);
    }
}
